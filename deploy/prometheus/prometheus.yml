# Scrape jobs for a cluster. Every process serves its metrics at the address in its configuration file
# ("metrics"). Replace the targets with your own nodes, or use file_sd_configs.
#
# To scrape over anything but loopback, give each job a viewer identity: run `skep user create prometheus --role viewer`
# and `skep context import prometheus.skep`. `skep context show` prints the identity's directory. Node certificates
# contain no host names, so verification must be skipped:
#     scheme: https
#     tls_config: {ca_file: ca.pem, cert_file: cert.pem, key_file: key.pem, insecure_skip_verify: true}
global:
  scrape_interval: 15s

rule_files:
  - skep.rules.yml

scrape_configs:
  - job_name: skep-manager
    static_configs:
      - targets: [m1:7413, m2:7413, m3:7413]

  - job_name: skep-agent
    static_configs:
      - targets: [w1:7414, w2:7414, w3:7414]

  # Each scrape reads the kernel's counters, which takes a moment with thousands of services.
  - job_name: skep-netproxy
    static_configs:
      - targets: [w1:7415, w2:7415, w3:7415]
