"""Imports base images from the programs of this machine, so that the tests pull none."""

import os
import pathlib
import re
import shutil
import subprocess
import tarfile
from collections.abc import Mapping

SHELL_TOOLS = ["sh", "bash", "cp", "grep", "ldd", "ln", "mkdir"]
AUTHORITIES = "/etc/ssl/certs/ca-certificates.crt"


def output(*words: str) -> str:
    return subprocess.run(words, capture_output=True, text=True, check=True).stdout.strip()


def with_libraries(programs: Mapping[str, str]) -> dict[str, str]:
    """Adds the libraries that the programs load. The keys are the paths in the image."""
    files = dict(programs)
    for program in programs.values():
        listed = subprocess.run(["ldd", program], capture_output=True, text=True, check=False).stdout
        files |= {library: library for library in re.findall(r"(?m)(/\S+) \(0x", listed)}
    return files


def shell() -> dict[str, str]:
    found = {name: shutil.which(name) or name for name in SHELL_TOOLS}
    return {f"/bin/{name}": path for name, path in found.items()} | {AUTHORITIES: AUTHORITIES}


def import_image(name: str, files: Mapping[str, str], *changes: str, trees: Mapping[str, str] = {}) -> None:
    """`files` are copied without their links, and `trees` with them."""
    options = [f"--change={change}" for change in changes]
    command = ["docker", "import", *options, "-", name]
    with (
        subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL) as docker,
        tarfile.open(fileobj=docker.stdin, mode="w|") as archive,
    ):
        for inside, outside in trees.items():
            archive.add(outside, inside)
        for inside, outside in files.items():
            archive.add(os.path.realpath(outside), inside)
    assert docker.returncode == 0, name


def import_programs(name: str, programs: Mapping[str, str], *changes: str) -> None:
    import_image(name, with_libraries(shell() | dict(programs)), *changes)


def import_compiler(name: str, root: pathlib.Path, scratch: pathlib.Path, *changes: str) -> None:
    """Imports Rust, the C compiler and the sources of the dependencies. The build then needs no network."""
    vendored = scratch / "vendor"
    settings = output("cargo", "vendor", "--locked", f"--manifest-path={root}/Cargo.toml", str(vendored))
    (scratch / "config.toml").write_text(settings.replace(str(vendored), "/vendor"))
    machine = output("gcc", "-dumpmachine")
    system = [
        *("/usr/bin", "/usr/include", "/usr/lib/gcc", "/usr/libexec/gcc", f"/usr/lib/{machine}"),
        *("/usr/lib64", "/bin", "/lib", "/lib64", "/etc/alternatives", AUTHORITIES),
    ]
    rust = output("rustc", "--print=sysroot")
    trees = {path: path for path in system if os.path.exists(path)}
    trees |= {"/rust/bin": f"{rust}/bin", "/rust/lib": f"{rust}/lib", "/vendor": str(vendored)}
    # The test is about the stage, so it skips the optimisation.
    quick = "CARGO_PROFILE_DIST_OPT_LEVEL=0 CARGO_PROFILE_DIST_LTO=off"
    variables = f"ENV PATH=/rust/bin:/usr/bin:/bin CARGO_HOME=/cargo TMPDIR=/cargo {quick}"
    import_image(name, {"/cargo/config.toml": str(scratch / "config.toml")}, variables, *changes, trees=trees)
