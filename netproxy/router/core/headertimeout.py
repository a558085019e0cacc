"""A Traefik plugin that applies the read timeout to request headers but not to the body.

Traefik has a single timeout for both. Uploads may take hours, but with no timeout, connections that
never complete a request would accumulate. Go's HTTP server, which Traefik is built on, has a
separate header timeout. When the plugin handles a request, it converts that server's read timeout
into a header timeout. One request per entry point is enough, and the netproxy sends it when a
router starts.
"""

from __future__ import annotations

from collections.abc import Mapping

from skep.domain.messages.attach import ROUTER_PLUGIN
from skep.domain.spec.routing import HTTP, HTTPS
from skep.netproxy.router.core.plugins import plugin_files

PATH = "/.well-known/skep-header-timeout"
DONE = 204
"""The status code that the plugin responds with."""
_NAME = ROUTER_PLUGIN.rpartition("/")[2]
# A higher priority than any service's router.
_FIRST = 1_000_000_000

_GO = f"""\
package {_NAME}

import (
	"context"
	"net/http"
)

type Config struct{{}}

func CreateConfig() *Config {{ return &Config{{}} }}

func New(_ context.Context, _ http.Handler, _ *Config, _ string) (http.Handler, error) {{
	return http.HandlerFunc(func(answer http.ResponseWriter, request *http.Request) {{
		server, isKnown := request.Context().Value(http.ServerContextKey).(*http.Server)
		if !isKnown {{
			answer.WriteHeader(http.StatusInternalServerError)
			return
		}}
		if server.ReadTimeout > 0 {{
			server.ReadHeaderTimeout = server.ReadTimeout
			server.ReadTimeout = 0
		}}
		answer.WriteHeader({DONE})
	}}), nil
}}
"""

FILES: Mapping[str, str] = plugin_files(
    ROUTER_PLUGIN, "Limits the time for headers, and not for bodies", _GO
)
"""The plugin's files, by path relative to Traefik's working directory."""


def configuration() -> dict[str, dict[str, object]]:
    """Return the Traefik dynamic HTTP configuration that serves the plugin at `PATH`."""
    router = {
        "rule": f"Path(`{PATH}`)",
        "priority": _FIRST,
        "entryPoints": [HTTP, HTTPS],
        "middlewares": [_NAME],
        "service": "noop@internal",
    }
    return {"routers": {_NAME: router}, "middlewares": {_NAME: {"plugin": {_NAME: {}}}}}
