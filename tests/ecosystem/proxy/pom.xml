<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the proxy's libraries. The gRPC client is that of tests/compat. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>ecosystem</groupId>
  <artifactId>proxy</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-proxy</artifactId>
      <version>5.5.0</version>
    </dependency>
  </dependencies>
</project>
