<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the libraries. run.sh sets rocketmq.version and compiles the cases. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>remoting</groupId>
  <artifactId>remoting-tools</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-tools</artifactId>
      <version>${rocketmq.version}</version>
    </dependency>
  </dependencies>
  <build>
    <plugins>
      <plugin>
        <groupId>org.apache.maven.plugins</groupId>
        <artifactId>maven-dependency-plugin</artifactId>
        <version>3.6.1</version>
      </plugin>
    </plugins>
  </build>
</project>
