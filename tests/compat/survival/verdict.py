"""Compares the failures on Quicraft with the failures on etcd."""

from fnmatch import fnmatch

from application import WRONG_EVENT
from scenario import NOT_READY

# What never survives on etcd, as patterns for "SETUP: STEP: LANGUAGE SUBJECT". Only these failures
# excuse a failure on Quicraft, so that an accidental failure of the control cannot hide a fault.
FAILS_ON_ETCD = (
    # python-etcd3 does not resume watches.
    "*: restart*: python quiet",
    "*: restart*: python busy",
    # A restarted member loses its simple tokens, and python-etcd3 does not log in again.
    "*-simple: restart*: python *",
    # A watch resumes after its last event.
    "*: restart after compaction: * quiet",
    # Any change of users outdates a JWT, and these libraries do not log in again.
    "*-jwt: permission gained: python login",
    "*-jwt: permission gained: node login",
    "*-jwt: user added: python login",
    "*-jwt: user added: node login",
    "*-jwt: password set: python login",
    "*-jwt: password set: node login",
)


def problem(check: str, on_etcd: str | None, on_quicraft: str | None) -> str | None:
    """Returns why a check fails, given the reason for the subject's failure on each store."""
    never_excused = (WRONG_EVENT, NOT_READY)
    is_excused = on_etcd and any(fnmatch(check, pattern) for pattern in FAILS_ON_ETCD)
    if on_quicraft and (not is_excused or on_quicraft.startswith(never_excused)):
        return f"{on_quicraft} (etcd: {on_etcd or 'survives'})"
    if on_etcd and on_etcd.startswith(never_excused):
        return f"the control is broken: {on_etcd}"
    return None
