<!-- Nextflow for test_tools.py. Maven could not resolve the libraries of 24.04, 24.10 or 25.04. -->
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>mete</groupId>
  <artifactId>nextflow-for-tests</artifactId>
  <version>1</version>
  <dependencies>
    <dependency>
      <groupId>io.nextflow</groupId>
      <artifactId>nextflow</artifactId>
      <version>23.10.1</version>
    </dependency>
  </dependencies>
</project>
