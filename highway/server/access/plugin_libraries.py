"""Says how to install the library that a plugin failed to import."""

import re
import sys
lazy from importlib.metadata import distributions

from highway.foundations.extras import add_to_folder, install_command, library_advice

# The modules that amqtt's plugins import -> their packages on PyPI.
_PACKAGES = {
    "aiosqlite": "aiosqlite",
    "asgiref": "django",
    "django": "django",
    "greenlet": "greenlet",
    "jwt": "PyJWT",
    "ldap": "python-ldap",
    "mergedeep": "mergedeep",
    "sqlalchemy": "sqlalchemy[asyncio]",
}
_JWT_PLUGINS = "amqtt.contrib.jwt."
_COMPILED_FOR = re.compile(r"\.cpython-3(\d+)-.+\.so$")


def import_advice(module: str, plugin: str) -> str:
    """Return what to do about a missing module. `plugin` is the dotted name of the plugin's class, or "" if unknown."""
    if plugin.startswith(f"{module}."):
        return "check the plugin's name, and that its package is installed or on PYTHONPATH"
    if plugin.startswith(_JWT_PLUGINS):
        return f"install the extra `jwt` with: {install_command('jwt')}"
    if module in _PACKAGES:
        return f"install it with: {library_advice(_PACKAGES[module])}"
    if "." in module:  # its parent was found, so installing the parent's package again wouldn't help
        return "install the version of that library that the plugin requires"
    return f"if the plugin's manual names no other package for it, install it with: {library_advice(module)}"


def _reinstall_advice(module: str) -> str:
    """Return what to do if a module belongs to a library that was compiled for another version of Python, or ""."""
    package = module.partition(".")[0]
    for library in distributions():
        files = [file for file in library.files or () if file.parts[0].partition(".")[0] == package]
        minors = {int(found[1]) for file in files if (found := _COMPILED_FOR.search(file.name))}
        if minors and sys.version_info.minor not in minors:
            command = add_to_folder(library.name, str(library.locate_file("")))
            return f"{library.name} was installed for Python 3.{max(minors)}, so install it again with: {command}"
    return ""


def describe_cause(error: BaseException, plugin: str = "") -> str:
    """Describe the root cause of an exception, with the remedy for a missing or outdated library.

    amqtt wraps the original error in its own exception. The cause of a failed `lazy import` only repeats its line.
    """
    while error.__cause__ is not None and not str(error.__cause__).startswith("lazy import of "):
        error = error.__cause__
    cause = f"{type(error).__name__}: {error}"
    if isinstance(error, ImportError) and error.name and (advice := _reinstall_advice(error.name)):
        return f"{cause}; {advice}"
    if isinstance(error, ModuleNotFoundError) and error.name:
        return f"{cause}; {import_advice(error.name, plugin)}"
    return cause
