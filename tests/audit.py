"""`make audit`: look up this environment's libraries in the database of known vulnerabilities, with pip-audit."""

import json
import subprocess
import sys
from importlib import metadata

from tests.release import EXIT_NOT_RUN, ROOT

# Its own environment, so that it changes none of the audited versions.
TOOL = ROOT / "build/audit"


def ask() -> str:
    """Return pip-audit's JSON report. It writes none without a connection."""
    subprocess.run([sys.executable, "-m", "venv", TOOL], check=True)
    if subprocess.run([TOOL / "bin/python", "-m", "pip", "install", "--quiet", "--upgrade", "pip-audit"]).returncode:
        return ""

    # The database knows no local versions, such as torch's +cpu.
    pins = {f"{one.name}=={one.version.partition('+')[0]}" for one in metadata.distributions() if one.name != "degan"}
    (TOOL / "versions.txt").write_text("\n".join(sorted(pins)), encoding="utf-8")
    options = ["--progress-spinner=off", "--format=json", "--no-deps", "--disable-pip", "--requirement=versions.txt"]
    return subprocess.run([TOOL / "bin/pip-audit", *options], cwd=TOOL, stdout=subprocess.PIPE, text=True).stdout


def judge(report: str) -> int:
    """Print the findings, and return the exit code. pip-audit itself passes a library that it could not look up."""
    libraries = json.loads(report)["dependencies"] if report.strip() else []
    findings = [one["skip_reason"] for one in libraries if "skip_reason" in one]
    if len(findings) == len(libraries):
        print("not run: no library could be looked up; repeat `make audit` on a machine that reaches PyPI")
        return EXIT_NOT_RUN

    for library in libraries:
        for one in library.get("vulns", []):
            fixed = ", ".join(one["fix_versions"]) or "no version"
            findings.append(f"{library['name']} {library['version']}: {one['id']}, fixed in {fixed}")
    print(*findings, f"{len(findings)} findings in {len(libraries)} libraries", sep="\n")
    return 1 if findings else 0


if __name__ == "__main__":
    sys.exit(judge(ask()))
