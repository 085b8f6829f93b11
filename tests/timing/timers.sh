# shellcheck shell=bash
# Prints the timer profile for a test that measures no failover. With `wan`, a short stall starts no election.
stable_timers() { if [ "${MQ_SPEED_BOUNDS:-}" = 1 ]; then echo test; else echo wan; fi; }
