"""Builds the packages that contain their own Python. `scripts/build-bundle` runs this module with that Python.

They have the name, paths and maintainer scripts of the Debian package. So either replaces the other like an upgrade,
and no removed package stays behind whose purge would delete the keys. Nothing depends on environment variables such as
`LD_LIBRARY_PATH` or `SSL_CERT_FILE`, because handlers would pass those to the host's own programs.
"""

import json
import os
import platform
import re
import shutil
import string
import sys
import tempfile
from pathlib import Path
from typing import Final

from scripts.packaging import debian_package as deb
from scripts.packaging.debian_package import BuildError, run, write

BUNDLE: Final = deb.ROOT / "packaging/bundle"
PREFIX: Final = Path(sys.prefix)
MACHINE: Final = platform.machine()

GLIBC: Final = 28
"""The minor version of the oldest supported glibc."""

HOST_LIBRARIES: Final = re.compile(r"ld-linux|lib(c|m|dl|rt|util|pthread|gcc_s|stdc\+\+)\.so")
"""The shared libraries that every host has."""

LEFT_OUT: Final = (
    *("__pycache__", "config-3*", "test", "_test*", "RECORD", "direct_url.json", "*.exe", "*.pth"),
    *("*tkinter*", "idlelib", "turtle*", "*curses*"),
    # The libraries of these come with the GPL. The module `uuid` works without its accelerator.
    *("readline.*.so", "_uuid.*.so"),
)
"""Files and directories of the standard library and pip that the bundle does not have."""

CERTIFICATE_PATHS: Final = {
    b"/usr/ssl/certs": b"/etc/ssl/certs",  # Debian, Ubuntu, SUSE, Arch
    b"/usr/ssl/cert.pem": b"/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",  # RHEL, Fedora, Amazon Linux
}
"""OpenSSL's default directory and file of trusted certificates, and their replacements. It ignores a missing one."""


def add_python(tree: Path) -> None:
    """Copy the running Python, and add the locked libraries."""
    home = tree / deb.ENVIRONMENT
    # Without this, packages in a user's ~/.local would come before ours.
    write(home / "pyvenv.cfg", "include-system-site-packages = false\n")
    (home / "bin").mkdir()
    shutil.copy(sys.executable, home / "bin/python")
    shutil.copytree(PREFIX / "lib" / deb.PYTHON, home / "lib" / deb.PYTHON, ignore=shutil.ignore_patterns(*LEFT_OUT))
    shutil.copy(BUNDLE / "EXTERNALLY-MANAGED", home / "lib" / deb.PYTHON)
    run("strip", "--strip-debug", "--remove-section=.gnu.*lto_*", home / "bin/python", *home.rglob("*.so"))
    # Otherwise pip would choose wheels for the glibc of this machine.
    tags = [*(f"manylinux_2_{minor}" for minor in range(GLIBC, 4, -1)), "manylinux2014"]
    deb.add_libraries(tree, *(f"--platform={tag}_{MACHINE}" for tag in tags))


def add_shared_objects(home: Path) -> None:
    """Copy the shared libraries that are in use, and check that the oldest glibc can load everything."""
    objects = [home / "bin/python", *home.rglob("*.so*")]
    needed = set()
    for path in objects:
        headers = run("objdump", "--private-headers", path)
        # The symbol versions GLIBC_ABI_* are all newer.
        if "GLIBC_ABI_" in headers or any(int(minor) > GLIBC for minor in re.findall(r"\bGLIBC_2\.(\d+)", headers)):
            raise BuildError(f"{path.relative_to(home)} needs a glibc after 2.{GLIBC}; lock an earlier version of it")
        needed |= set(re.findall(r"NEEDED +(\S+)", headers))
    if missing := [name for name in needed - {path.name for path in objects} if not HOST_LIBRARIES.match(name)]:
        for name in missing:
            if not (PREFIX / "lib" / name).exists():
                raise BuildError(f"no locked package has {name}; see the unused packages in scripts/lock-bundle")
            shutil.copy(PREFIX / "lib" / name, home / "lib")
        add_shared_objects(home)


def trust_host_certificates(library: Path) -> None:
    """Replace the compiled-in certificate paths of OpenSSL, in the room that conda-forge leaves for relocation.

    Its directory of settings stays /usr/ssl, which no host has, because RHEL's openssl.cnf needs RHEL's OpenSSL.
    """
    content = library.read_bytes()
    for old, new in CERTIFICATE_PATHS.items():
        padded = old.ljust(len(new) + 1, b"\0")
        if content.count(padded) != 1:
            raise BuildError(f"cannot replace {old.decode()} in {library.name}; update CERTIFICATE_PATHS in {__file__}")
        content = content.replace(padded, new + b"\0")
    library.write_bytes(content)


def add_licenses(tree: Path) -> None:
    """Add the licenses of Python and its libraries to those of the wheels."""
    licenses, lines = tree / deb.DOCUMENTS / "licenses", []
    for path in sorted(PREFIX.glob("conda-meta/*.json")):
        record = json.loads(path.read_text(encoding="utf-8"))
        lines.append(f"  {record['name']} {record['version']} ({record['license']})")
        if record["license"] != "blessing":  # SQLite's, which sets no conditions
            shutil.copytree(Path(record["extracted_package_dir"], "info/licenses"), licenses / record["name"])
    for name in ("Apache-2.0", "MPL-2.0"):  # only Debian and its derivatives have this directory
        shutil.copy(Path("/usr/share/common-licenses", name), licenses)
    notice = string.Template((BUNDLE / "copyright").read_text()).substitute(packages="\n".join(lines))
    with (tree / deb.DOCUMENTS / "copyright").open("a", encoding="utf-8") as file:
        file.write(f"\n{notice}")


def add_bytecode(tree: Path) -> None:
    """Compile all modules with the packaged Python, which also shows that it runs."""
    # Bytecode that is validated by time would be out of date in a copy of the unpacked tarball.
    options = ["-q", "--invalidation-mode=unchecked-hash", "-s", str(tree), "-p", "/"]
    run(tree / deb.ENVIRONMENT / "bin/python", "-B", "-P", "-m", "compileall", *options, tree / deb.ENVIRONMENT)


def pack_deb(tree: Path, package: Path, version: str, time: int) -> None:
    """Write the .deb. Afterwards, the tree has nothing left that only lintian reads."""
    deb.add_changelog(tree, version, time)
    deb.add_control(tree, version, run("dpkg", "--print-architecture").strip())
    deb.set_modes_and_times(tree, time)
    deb.pack(tree, package)
    shutil.rmtree(tree / "usr/share/lintian")


def pack_rpm(tree: Path, package: Path, version: str) -> None:
    """Write the .rpm, with the maintainer scripts of the .deb."""
    scripts = {
        name: (deb.DEBIAN / name).read_text().replace("deb-systemd-invoke", "systemctl").replace("%", "%%")
        for name in ("postinst", "prerm", "postrm")
    }
    spec = tree.with_name("serfmp.spec")
    write(spec, (BUNDLE / "serfmp.spec").read_text().format(version=version, glibc=GLIBC, **scripts))
    run("rpmbuild", "-bb", "--quiet", f"--define=_topdir {tree.parent}", f"--define=_dbpath {tree.parent}/db", spec)
    next(tree.parent.glob("RPMS/*/*.rpm")).rename(package)


def pack_tarball(tree: Path, tarball: Path, time: int) -> None:
    """Write what the packages have in /usr, with a command that finds its Python by a relative path."""
    top = (tree / "usr").rename(tree / tarball.name.removesuffix(".tar.gz"))
    shutil.copyfile(BUNDLE / "serfmp", top / "bin/serfmp")
    options = ["--sort=name", "--owner=0", "--group=0", "--numeric-owner", f"--mtime=@{time}"]
    run("tar", "--create", "--gzip", *options, "--file", tarball, "--directory", tree, top.name)


def build(output: Path) -> list[Path]:
    """Build the three files in the directory `output`, and return their paths. A failure leaves none of them."""
    version, time = deb.source_version(), deb.source_time()
    os.environ["SOURCE_DATE_EPOCH"] = str(time)  # for dpkg-deb and rpmbuild
    with tempfile.TemporaryDirectory(prefix="serfmp-bundle-") as directory:
        tree = Path(directory, "tree")
        built = [Path(directory, f"serfmp-{version}-linux-{MACHINE}.{kind}") for kind in ("deb", "rpm", "tar.gz")]
        print("Adding Python, serfmp and its libraries", file=sys.stderr)
        add_python(tree)
        add_shared_objects(tree / deb.ENVIRONMENT)
        trust_host_certificates(tree / deb.ENVIRONMENT / "lib/libcrypto.so.3")
        deb.add_files(tree)
        add_bytecode(tree)
        deb.add_help(tree, time)
        deb.add_copyright(tree)
        add_licenses(tree)
        print("Packing the .deb, the .rpm and the tarball", file=sys.stderr)
        pack_deb(tree, built[0], version, time)
        pack_rpm(tree, built[1], version)
        pack_tarball(tree, built[2], time)
        return [Path(shutil.move(path, output.resolve() / path.name)) for path in built]


if __name__ == "__main__":
    try:
        print(*build(Path(sys.argv[1])), sep="\n")
    except (BuildError, OSError) as error:
        sys.exit(f"build-bundle: {error}")
