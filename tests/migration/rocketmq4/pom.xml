<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the servers' libraries. Maven did not find those of 4.9.8. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>migration</groupId>
  <artifactId>rocketmq4</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-namesrv</artifactId>
      <version>4.9.7</version>
    </dependency>
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-broker</artifactId>
      <version>4.9.7</version>
    </dependency>
  </dependencies>
</project>
