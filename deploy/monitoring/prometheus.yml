# Scrapes a secure cluster on three hosts. See docs/operations/monitoring.md.
global:
  scrape_interval: 15s
  evaluation_interval: 15s

rule_files:
  - alerts.yml

scrape_configs:
  - job_name: raftmq
    # Without TLS and authentication, remove `scheme`, `tls_config` and `basic_auth`.
    scheme: https
    tls_config:
      ca_file: /etc/prometheus/raftmq/ca.pem
    basic_auth:
      username: monitor
      password_file: /etc/prometheus/raftmq/password
    # The rocketmq_* metrics have their own `cluster` label. The label below gives it to all others.
    honor_labels: true
    static_configs:
      - labels:
          cluster: DefaultCluster # the brokers' `cluster` setting
        targets:
          # Brokers. Use the host names in the nodes' certificates.
          - mq1.example:5557
          - mq2.example:5557
          - mq3.example:5557
          # Name servers
          - mq1.example:9879
          - mq2.example:9879
          - mq3.example:9879
