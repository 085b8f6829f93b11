<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the libraries, which install.sh copies. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>bench</groupId>
  <artifactId>proxy</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-namesrv</artifactId>
      <version>5.5.0</version>
    </dependency>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-proxy</artifactId>
      <version>5.5.0</version>
    </dependency>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-controller</artifactId>
      <version>5.5.0</version>
    </dependency>
  </dependencies>
</project>
