"""The layout of the local plugins that Traefik loads from its working directory."""

from __future__ import annotations


def plugin_files(module: str, summary: str, source: str) -> dict[str, str]:
    """Return the files of a middleware plugin, by path relative to the working directory."""
    name = module.rpartition("/")[2]
    about = (
        f"displayName: {name}\nsummary: {summary}\ntype: middleware\nimport: {module}\n"
        "testData: {}\n"
    )
    files = {".traefik.yml": about, "go.mod": f"module {module}\n", f"{name}.go": source}
    return {f"plugins-local/src/{module}/{path}": text for path, text in files.items()}
