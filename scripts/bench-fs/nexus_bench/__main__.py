"""Reads the command line, and runs each section in namespaces of its own."""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from . import age, agent, developer, page, scale, volumes, zones
from .lab import Failure, Lab, isolate

SECTIONS = {
    "mount": volumes.mount,
    "agent": agent.measure,
    "developer": developer.measure,
    "zone": zones.loopback,
    "distance": zones.distance,
    "bucket": volumes.bucket,
    "history": volumes.history,
    "remote": volumes.remote,
    "age": age.measure,
    "scale": scale.measure,
}


def parse() -> argparse.Namespace:
    built = Path(os.environ.get("CARGO_TARGET_DIR") or "target") / "release/nexus-fuse"
    parser = argparse.ArgumentParser(prog="scripts/bench", description="Measures Nexus and its peers. Needs root.", allow_abbrev=False)
    parser.add_argument("sections", nargs="*", metavar="SECTION", help=f"{', '.join(SECTIONS)} (default: all)")
    purpose = parser.add_mutually_exclusive_group()
    purpose.add_argument("--page", action="store_true", help="rewrite docs/performance.md and the README after each section")
    purpose.add_argument("--quick", action="store_true", help="a smoke test: one run at a twentieth of the sizes, with warm caches")
    parser.add_argument("--runs", type=int, default=3, help="of the repeated workloads (default: %(default)s)")
    parser.add_argument("--files", type=int, default=Lab.files, help="in `scale`; with more, only Nexus runs (default: %(default)s)")
    parser.add_argument("--timeout", type=int, default=1800, metavar="SECONDS", help="for each section (default: %(default)s)")
    parser.add_argument("--bin", type=Path, default=built, help="measure this nexus-fuse, and build none")
    parser.add_argument("--dir", type=Path, default=Path("/var/tmp"), help="for 6 GiB of temporary files (default: %(default)s)")
    parser.add_argument("--inside", nargs=2, help=argparse.SUPPRESS)
    flags = parser.parse_intermixed_args()
    for name in set(flags.sections) - set(SECTIONS):
        parser.error(f"there is no section {name}")
    if min(flags.runs, flags.files, flags.timeout) < 1:
        parser.error("--runs, --files and --timeout must be at least 1")
    if not flags.bin.is_file():
        parser.error(f"{flags.bin} does not exist")
    if os.geteuid() != 0:
        parser.error("mounting needs root")
    flags.bin = flags.bin.resolve()
    return flags


def main() -> None:
    flags = parse()
    if flags.inside:
        section, scratch = flags.inside
        lab = Lab(flags.bin, Path(scratch), 1 if flags.quick else flags.runs, flags.quick, flags.files)
        print("\n\n".join(table.markdown() for table in SECTIONS[section](lab)))
        return

    for number in (signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    stamp = page.describe(flags.bin, flags.dir)
    print(stamp, flush=True)
    failed = []
    for section in flags.sections or SECTIONS:
        started = time.monotonic()
        try:
            with tempfile.TemporaryDirectory(prefix="nexus-bench-", dir=flags.dir.resolve()) as scratch:
                command = [sys.executable, *sys.orig_argv[1:], "--bin", str(flags.bin), "--inside", section, scratch]
                tables = isolate(command, Path(scratch), flags.timeout)
            print(f"\n## {section} ({time.monotonic() - started:.0f} s)\n\n{tables}", flush=True)
            if flags.page:
                page.publish(section, tables, stamp)
        except subprocess.TimeoutExpired:
            failed.append(f"{section} (it took longer than --timeout)")
        except Failure as error:
            failed.append(f"{section} ({error})")
    if failed:
        raise Failure(", ".join(failed))


try:
    main()
except (Failure, OSError) as failure:
    sys.exit(f"FAILED: {failure}")
except KeyboardInterrupt:
    sys.exit(130)
