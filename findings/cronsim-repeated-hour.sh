#!/usr/bin/env bash
# cronsim returns a time in the past when queried during the second occurrence of a repeated hour.
#
# Version: cronsim 2.9 from PyPI, with tzdata 2025.2.
#
# In Berlin, the hour from 02:00 to 03:00 occurs twice on 2026-10-25: first in daylight saving time (+02:00), then in
# standard time (+01:00). At the second 02:15, CronSim reports that the next run of `30 2 * * *` is the first 02:30,
# which was 45 minutes earlier. A scheduler that starts at that time would run a daily job repeatedly until the hour
# ends. Comparing the result with the start time does not reveal the problem, because Python compares times in the same
# zone by their wall clock values. The result is earlier only when compared in UTC.
#
# This script installs both packages in a temporary directory. It fails unless the output is:
#
#   asked at  2026-10-25 02:15+01:00 = 01:15 UTC
#   next run  2026-10-25 02:30+02:00 = 00:30 UTC
#   later?    in their zone True, in UTC False
set -euo pipefail

expected=$(sed -n 's/^#   //p' "$0")
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
python3 -m pip install --quiet --disable-pip-version-check --root-user-action ignore \
    --target "$folder" cronsim==2.9 tzdata==2025.2

seen=$(PYTHONPATH="$folder" PYTHONTZPATH='' python3 - <<'PYTHON'
from datetime import UTC, datetime
from zoneinfo import ZoneInfo

from cronsim import CronSim

asked = datetime(2026, 10, 25, 1, 15, tzinfo=UTC).astimezone(ZoneInfo("Europe/Berlin"))
found = next(CronSim("30 2 * * *", asked))
for name, time in (("asked at", asked), ("next run", found)):
    print(f"{name}  {time.isoformat(' ', 'minutes')} = {time.astimezone(UTC):%H:%M} UTC")
print(f"later?    in their zone {found > asked}, in UTC {found.astimezone(UTC) > asked.astimezone(UTC)}")
PYTHON
)
echo "$seen"
[[ $seen == "$expected" ]] || { echo "The behavior has changed. Expected:" "$expected" >&2; exit 1; }
