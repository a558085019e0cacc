"""The kernel data plane. Requires root.

`adapters.plane` applies the desired state that `core.plan` computes. Each component has a separate
package: `links`, `wireguard`, `vips` (virtual IPs) and `ingress` (published ports). `nft` and `bpf`
are shared libraries.
"""
