<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only the examples. Their libraries are those of rocketmq-tools, which tests/remoting installs. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>ecosystem</groupId>
  <artifactId>examples</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-example</artifactId>
      <version>5.5.0</version>
      <exclusions>
        <exclusion>
          <groupId>*</groupId>
          <artifactId>*</artifactId>
        </exclusion>
      </exclusions>
    </dependency>
  </dependencies>
</project>
