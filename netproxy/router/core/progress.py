"""A Traefik plugin that labels the metrics of a split service with how far each request got.

Status codes do not tell whose fault a failure is. Traefik counts an upload that its client abandons
as 499, 500, 502 or 504, and a request that a task leaves unanswered as 499 too.

The plugin only observes. Traefik reads the label from a request header when the request has ended.
The header's name is not valid in HTTP, so no client can set it, and it is added only after the
request to the task has been built.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping

from skep.domain.ingress import APPLIED_PATH, PING, PROGRESS_HEADER, PROGRESS_PLUGIN
from skep.netproxy.router.core.plugins import plugin_files

COOKIE_PREFIX = "skep_"
"""Starts the names of the cookies with which clients select their buckets."""
CHOSEN = "+"
"""Ends the label of a request with such a cookie. Other labels end in "-"."""
HANG_MS = 1500
"""A client that leaves earlier after its request has not shown that the task hangs."""
_NAME = PROGRESS_PLUGIN.rpartition("/")[2]
MIDDLEWARE = f"{_NAME}@file"
PATH = f"{APPLIED_PATH}{_NAME}"
"""A URL path that only a router with the plugin serves."""


class Stage(enum.Enum):
    """How far a request got. The values have equal lengths; see the plugin's source."""

    CONNECTING = "dial"
    SENDING = "send"
    SENT = "sent"
    HANGING = "hang"


def _list_labels(suffix: str) -> str:
    return ", ".join(f'"{stage.value}{suffix}"' for stage in Stage)


_GO = f"""\
package {_NAME}

import (
	"context"
	"net/http"
	"net/http/httptrace"
	"strings"
	"sync"
	"time"
)

type Config struct{{}}

func CreateConfig() *Config {{ return &Config{{}} }}

func New(_ context.Context, next http.Handler, _ *Config, _ string) (http.Handler, error) {{
	// Several goroutines assign these without a lock. With equal lengths, only a pointer changes.
	assigned := []string{{{_list_labels("-")}}}
	chosen := []string{{{_list_labels(CHOSEN)}}}
	return http.HandlerFunc(func(response http.ResponseWriter, request *http.Request) {{
		// A retry must not find the invalid header.
		stages, header := assigned, request.Header.Clone()
		if strings.Contains(strings.Join(header["Cookie"], ";"), "{COOKIE_PREFIX}") {{
			stages = chosen
		}}
		label := []string{{stages[0]}}
		timer := time.AfterFunc(time.Hour, func() {{ label[0] = stages[3] }})
		lock, isBroken := &sync.Mutex{{}}, false
		// The interpreter mixes up variables if a function has unnamed parameters.
		trace := &httptrace.ClientTrace{{
			GetConn: func(address string) {{ header["{PROGRESS_HEADER}"] = label }},
			GotConn: func(info httptrace.GotConnInfo) {{ label[0] = stages[1] }},
			WroteRequest: func(info httptrace.WroteRequestInfo) {{
				if info.Err == nil {{
					label[0] = stages[2]
					timer.Reset({HANG_MS} * time.Millisecond)
					return
				}}
				// Traefik reports a broken upload as 5xx, even if the task has begun to respond.
				lock.Lock()
				isBroken = true
				label[0] = stages[1]
				lock.Unlock()
			}},
		}}
		// A prompt response can overtake WroteRequest. "100 Continue" precedes the body.
		if header.Get("Expect") == "" {{
			started := time.Now()
			trace.GotFirstResponseByte = func() {{
				lock.Lock()
				if !isBroken && time.Since(started) < {HANG_MS}*time.Millisecond {{
					label[0] = stages[2]
				}}
				lock.Unlock()
			}}
		}}
		defer timer.Stop()
		traced := httptrace.WithClientTrace(request.Context(), trace)
		copied := request.WithContext(traced)
		copied.Header = header
		next.ServeHTTP(response, copied)
	}}), nil
}}
"""

FILES: Mapping[str, str] = plugin_files(PROGRESS_PLUGIN, "Reports how far requests got", _GO)
"""The plugin's files, by path relative to Traefik's working directory."""


def configuration() -> dict[str, dict[str, object]]:
    """Return the Traefik dynamic HTTP configuration that defines `MIDDLEWARE` and serves `PATH`."""
    router = {
        "rule": f"Path(`{PATH}`)",
        "entryPoints": [PING],
        "middlewares": [_NAME],
        "service": "ping@internal",
    }
    return {"routers": {_NAME: router}, "middlewares": {_NAME: {"plugin": {_NAME: {}}}}}
