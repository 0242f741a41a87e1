"""Compares the failures on Quicraft with the failures on etcd."""

from fnmatch import fnmatch

from application import WRONG_EVENT
from scenario import NOT_READY

# What does not survive on etcd, as patterns for "ORIGIN-TOKENS: STEP: LANGUAGE SUBJECT". Any other
# failure on etcd fails the suite, so that a broken control cannot hide a fault of Quicraft.
FAILS_ON_ETCD = (
    # python-etcd3 does not resume watches.
    "*: restart*: python quiet",
    "*: restart*: python busy",
    # A watch resumes after its last event.
    "*: restart after compaction: * quiet",
    # Any change of users outdates a JWT, and these libraries do not log in again.
    "*-jwt: permission gained: python login",
    "*-jwt: permission gained: node login",
    "*-jwt: user added: python login",
    "*-jwt: user added: node login",
)


def problem(check: str, on_etcd: str | None, on_quicraft: str | None) -> str | None:
    """Returns why a check fails, given the reason for the subject's failure on each store."""
    is_known = any(fnmatch(check, pattern) for pattern in FAILS_ON_ETCD)
    if on_quicraft and (not on_etcd or on_quicraft.startswith((WRONG_EVENT, NOT_READY))):
        return on_quicraft
    if on_etcd and (not is_known or on_etcd.startswith(NOT_READY)):
        return f"unexpected failure on etcd: {on_etcd}"
    return None
