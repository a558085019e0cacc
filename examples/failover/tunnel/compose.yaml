# A Cloudflare Tunnel connector on every node. This file was not tested with Cloudflare.
#
# Save the tunnel's token as token.txt, route its hostnames to http://127.0.0.1:80, and add this to
# the options that you pass to `skep ingress enable`, which resets those that you omit:
#
#     --trusted-proxy 127.0.0.1/32
#
# On port 80, an HTTPS route with authentication, a rate limit or an allowlist returns 403. Route such
# hostnames to https://127.0.0.1:443 instead. If the router has constraints, repeat them here.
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
