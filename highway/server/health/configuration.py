"""Findings about the configuration in force, and the files that it names."""

from collections.abc import Iterator

from highway.config import Settings
from highway.foundations.log_lines import printable
from highway.server.consent.edits import Consent
from highway.server.reloader import Reloader

from .finding import HealthFinding, as_sentence
from .kinds import ProblemKind


def findings(reloader: Reloader) -> Iterator[HealthFinding]:
    """Yield what is wrong with the configuration."""
    yield from _certificates(reloader)
    if (failure := reloader.failure) is not None:
        text = f"The last reload failed, and the old configuration is still in force: {failure.error}"
        # Leave the error out of notifications, because it may quote a line of the files.
        brief = "The last reload failed, so changes don't apply, and the next start may fail; see: highway status"
        yield HealthFinding(ProblemKind.FAILED_RELOAD, text, when_ms=failure.when_ms, text_to_tell=brief)
    if (topics := reloader.shared_topics) is not None and topics.warning and not topics.losing:
        yield HealthFinding(ProblemKind.OTHER_TOPICS, as_sentence(topics.warning))
    for old, new in reloader.consent.renamed_elsewhere(reloader.settings).items():
        text = f"Another node has renamed {old} to {new}, so {old} no longer runs; update this node's file, and reload"
        yield HealthFinding(ProblemKind.OTHER_TOPICS, text)
    yield from _edits_on_hold(reloader.consent, reloader.settings)
    if text := reloader.hidden_users.warning():
        yield HealthFinding(ProblemKind.HIDDEN_USERS, as_sentence(text))
    if (keys := reloader.authenticator.issuer_keys) is not None and keys.problem:
        yield HealthFinding(ProblemKind.TOKEN_KEYS, as_sentence(keys.problem), keys.source.issuer)
    if (plugins := reloader.authenticator.plugins) is not None and (cause := plugins.outages.problem):
        text = f"Plugins have recently given no answer, which delays logins or messages: {cause}. Check their service"
        yield HealthFinding(ProblemKind.NO_DECISIONS, text)
    if plugins is not None and (cause := plugins.backend_outages.problem):
        text = f"The service of `auth.backend` has recently given no answer, which delays logins or messages: {cause}"
        yield HealthFinding(ProblemKind.NO_BACKEND_DECISIONS, text)


def _edits_on_hold(consent: Consent, settings: Settings) -> Iterator[HealthFinding]:
    for loss, text in consent.waiting(settings).items():
        if loss.history_of:
            # With the edit in the subject, a second edit is notified as a new problem.
            subject = f"{loss.history_of} ({consent.holds.held_edit(loss.history_of)})"
            yield HealthFinding(ProblemKind.HISTORY_ON_HOLD, as_sentence(text), subject, log=loss.history_of)
        elif loss.is_of_cluster:
            yield HealthFinding(ProblemKind.OTHER_TOPICS, as_sentence(text))
        else:
            yield HealthFinding(ProblemKind.NEEDS_CONSENT, as_sentence(text), loss.reader or loss.key)


def _certificates(reloader: Reloader) -> Iterator[HealthFinding]:
    now_s = reloader.broker.core.clock.now_ms() / 1000
    for file in reloader.expiring_files():
        for expiry in file.due(now_s):
            owner = f" of {file.owner}"
            kind = ProblemKind.CERTIFICATE_EXPIRED if expiry.end < now_s else ProblemKind.CERTIFICATE_EXPIRES
            text = as_sentence(printable(expiry.describe(now_s, owner)))
            yield HealthFinding(kind, text, subject=as_sentence(printable(expiry.what + owner)))
