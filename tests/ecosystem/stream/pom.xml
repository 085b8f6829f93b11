<project xmlns="http://maven.apache.org/POM/4.0.0">
  <!-- Only lists the libraries. The binder pins Spring Cloud Stream and the RocketMQ client. -->
  <modelVersion>4.0.0</modelVersion>
  <groupId>ecosystem</groupId>
  <artifactId>stream</artifactId>
  <version>1</version>
  <dependencyManagement>
    <dependencies>
      <dependency>
        <groupId>org.springframework.boot</groupId>
        <artifactId>spring-boot-dependencies</artifactId>
        <version>3.2.9</version>
        <type>pom</type>
        <scope>import</scope>
      </dependency>
    </dependencies>
  </dependencyManagement>
  <dependencies>
    <dependency>
      <groupId>com.alibaba.cloud</groupId>
      <artifactId>spring-cloud-starter-stream-rocketmq</artifactId>
      <version>2023.0.3.3</version>
      <exclusions>
        <!-- Spring has its own, and prints a warning about this one to standard output. -->
        <exclusion>
          <groupId>commons-logging</groupId>
          <artifactId>commons-logging</artifactId>
        </exclusion>
      </exclusions>
    </dependency>
    <dependency>
      <groupId>org.springframework.boot</groupId>
      <artifactId>spring-boot-starter-json</artifactId>
      <version>3.2.9</version>
    </dependency>
  </dependencies>
</project>
