<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the libraries. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>ecosystem</groupId>
  <artifactId>java4</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-client</artifactId>
      <version>4.3.2</version>
    </dependency>
  </dependencies>
</project>
