"""The entry point. Worker processes cannot import this file, so the code is in `command`."""

from tests.system.simulator.command import main

main()
