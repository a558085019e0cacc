"""Finds the images that a Dockerfile is built on, and substitutes them.

A Dockerfile may be built `FROM` the image of another service. That name is a mutable tag, which
another checkout can move while the build runs, so it is replaced with a tag that is derived from
the ID of the image that this run built.
"""

from __future__ import annotations

import contextlib
import re
from collections.abc import Callable, Mapping
from pathlib import Path

from skep.stackfile.build import ImageBuild, is_remote

_IMAGE_CONTEXT, _SERVICE_CONTEXT = "docker-image://", "service:"
_FROM = re.compile(r"(?i)(\s*FROM\s+(?:--\S+\s+|\\\s+)*)([^\s\\]+)(?:[\s\\]+AS[\s\\]+(\S+))?")
_SOURCE = re.compile(r"(?i)(--from=|--mount=(?:\S*?,)?from=)([^\s,\\]+)")
_ARG = re.compile(r"""(\w+)(?:=("[^"]*"|'[^']*'|\S*))?""")
_VARIABLE = re.compile(r"\$(?:(\w+)|\{(\w+)(?::?-([^}]*))?\})")
_HEREDOC = re.compile(r"""(?<!<)<<-?["']?([A-Za-z_]\w*)""")


def find_dockerfile(build: ImageBuild) -> Path | None:
    """Return the path of a build's Dockerfile, or None if it is inline, remote or missing."""
    context, name = str(build.options["context"]), build.options.get("dockerfile")
    if is_remote(context) or "dockerfile_inline" in build.options:
        return None
    names = [str(name)] if name else ["Dockerfile", "Containerfile"]
    return next((path for name in names if (path := Path(context, name)).is_file()), None)


def list_bases(build: ImageBuild) -> list[str]:
    """Return the names of the images that a build reads."""
    names: list[str] = []

    def record(name: str) -> str:
        names.append(name)
        return name

    _map_contexts(build, record)
    _map_dockerfile(build, record)
    return names


def list_service_contexts(build: ImageBuild) -> list[str]:
    """Return the keys of the services that a build uses as additional contexts."""
    contexts = _as_mapping(build.options.get("additional_contexts")).values()
    prefix = _SERVICE_CONTEXT
    return [value.removeprefix(prefix) for value in contexts if value.startswith(prefix)]


def with_bases(build: ImageBuild, images: Mapping[str, str], directory: Path) -> ImageBuild:
    """Return a build that reads `images[name]` instead of each name.

    The modified Dockerfile is written to `directory`, along with its ignore files.
    """
    if not images:
        return build

    def substitute(name: str) -> str:
        return images.get(name, name)

    options = dict(build.options)
    if contexts := _map_contexts(build, substitute):
        options["additional_contexts"] = contexts
    text, original = _map_dockerfile(build, substitute), find_dockerfile(build)
    if "dockerfile_inline" in options:
        options["dockerfile_inline"] = text
    elif original is not None:
        copy = directory / f"{build.key}.{original.name}"
        copy.write_bytes(text.encode(errors="surrogateescape"))
        for suffix in (".dockerignore", ".containerignore"):
            if (ignore := Path(f"{original}{suffix}")).is_file():
                Path(f"{copy}{suffix}").write_bytes(ignore.read_bytes())
        options["dockerfile"] = str(copy)
    return build._replace(options=options)


def _map_contexts(build: ImageBuild, substitute: Callable[[str], str]) -> dict[str, str]:
    prefix = _IMAGE_CONTEXT
    return {
        name: prefix + substitute(value.removeprefix(prefix)) if value.startswith(prefix) else value
        for name, value in _as_mapping(build.options.get("additional_contexts")).items()
    }


def _map_dockerfile(build: ImageBuild, substitute: Callable[[str], str]) -> str:
    path, text = find_dockerfile(build), str(build.options.get("dockerfile_inline", ""))
    if path is not None:
        # The builder reports an unreadable Dockerfile.
        with contextlib.suppress(OSError):
            text = path.read_text(encoding="utf-8-sig", errors="surrogateescape")
    contexts = _as_mapping(build.options.get("additional_contexts"))
    return map_bases(text, _as_mapping(build.options.get("args")), set(contexts), substitute)


def map_bases(
    text: str, args: Mapping[str, str], stages: set[str], substitute: Callable[[str], str]
) -> str:
    """Return a Dockerfile with `substitute` applied to the images in `FROM`, `COPY` and `RUN`.

    Args:
        text: The Dockerfile.
        args: The build arguments, which override the defaults of global `ARG` instructions.
        stages: Names that do not refer to images. The Dockerfile's stages are added to it.
        substitute: Maps an image name, with its variables expanded, to the name to use.
    """
    variables: dict[str, str] = {}

    def expand(word: str) -> str:
        unquoted = word.strip("\"'")
        return _VARIABLE.sub(lambda use: variables.get(use[1] or use[2]) or use[3] or "", unquoted)

    def replace_image(match: re.Match[str]) -> str:
        name = expand(match[2])
        new = name if name.lower() in stages else substitute(name)
        return (
            match[0] if new == name else match[1] + new + match.string[match.end(2) : match.end()]
        )

    output, is_global = [], True
    for instruction, body in _split_instructions(text):
        keyword, rest = (*instruction.split(None, 1), "", "")[:2]
        if keyword.upper() == "ARG" and is_global:
            for name, default in _ARG.findall(rest):
                variables[name] = args.get(name, expand(default))
        elif match := _FROM.match(instruction):
            instruction, is_global = replace_image(match) + instruction[match.end() :], False
            stages.add((match[3] or "").lower())
        elif keyword.upper() in ("COPY", "RUN"):
            flags = re.match(r"\s*\w+(?:[\s\\]+--\S+)*", instruction)
            assert flags is not None, instruction
            instruction = _SOURCE.sub(replace_image, flags[0]) + instruction[flags.end() :]
        output += [instruction, body]
    return "".join(output)


def _split_instructions(text: str) -> list[tuple[str, str]]:
    """Return each instruction, including its continuation lines, and its here-documents."""
    instructions, lines = [], iter(text.splitlines(keepends=True))
    for line in lines:
        instruction, body = line, ""
        if not line.lstrip().startswith("#"):
            while instruction.rstrip().endswith("\\") and (line := next(lines, "")):
                instruction += line
            for delimiter in _HEREDOC.findall(instruction):
                while line := next(lines, ""):
                    body += line
                    if line.strip() == delimiter:
                        break
        instructions.append((instruction, body))
    return instructions


def _as_mapping(value: object) -> Mapping[str, str]:
    return value if isinstance(value, Mapping) else {}
