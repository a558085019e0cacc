"""Converts stack files (Compose files, as Docker Swarm reads them) to and from `StackSpec`.

This package never accesses the file system or the environment; the caller provides the file
contents and variables. Every error is a `StackFileError` with a file, line and column.
"""

from skep.stackfile.build import ImageBuild, build_values, with_builds
from skep.stackfile.dotenv import read_dotenv, read_raw
from skep.stackfile.env_files import EnvFile, read_variables
from skep.stackfile.errors import (
    ErrorCategory,
    NeedsContainerError,
    ProjectError,
    StackFileError,
    rank_errors,
)
from skep.stackfile.nodes import decode
from skep.stackfile.preview import name_problem, read_preview
from skep.stackfile.sops import Decryptor
from skep.stackfile.stack import (
    ParsedStack,
    ReadOptions,
    StackText,
    raw_values,
    read,
)
from skep.stackfile.variables import NAME_VARIABLE, PROFILES_VARIABLE
from skep.stackfile.warnings import Impact, StackWarning, summarize
from skep.stackfile.writer import stack_values

__all__ = [
    "NAME_VARIABLE",
    "PROFILES_VARIABLE",
    "Decryptor",
    "EnvFile",
    "ErrorCategory",
    "ImageBuild",
    "Impact",
    "NeedsContainerError",
    "ParsedStack",
    "ProjectError",
    "ReadOptions",
    "StackFileError",
    "StackText",
    "StackWarning",
    "build_values",
    "decode",
    "name_problem",
    "rank_errors",
    "raw_values",
    "read",
    "read_dotenv",
    "read_preview",
    "read_raw",
    "read_variables",
    "stack_values",
    "summarize",
    "with_builds",
]
