# A Cloudflare Tunnel connector on every node. This file was not tested with Cloudflare.
#
# Save the tunnel's token as token.txt, route its hostnames to http://127.0.0.1:80, and run:
#
#     skep ingress enable --trusted-proxy 127.0.0.1/32
name: tunnel
services:
  connector:
    image: cloudflare/cloudflared
    command: [tunnel, run, --token-file, /run/secrets/token]
    secrets: [token]
    network_mode: host
    deploy: {mode: global}
secrets:
  token: {file: token.txt}
