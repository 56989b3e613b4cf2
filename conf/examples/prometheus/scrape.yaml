# The job for prometheus.yml that reads the metrics of all agents over the network.
# See "Metrics" in conf/docs/operations/maintenance.md for the configuration of the agents.
scrape_configs:
  - job_name: underlay
    scheme: https
    # Files in the directory of prometheus.yml: the authority that signs the
    # certificates of the agents, and a certificate with its key that the authority in
    # "api.tls" of the agents has signed.
    tls_config:
      ca_file: ca.pem
      cert_file: prometheus.pem
      key_file: prometheus.key
    static_configs:
      # "api.listen" of each.
      - targets: ["192.0.2.1:9141", "192.0.2.2:9141"]
