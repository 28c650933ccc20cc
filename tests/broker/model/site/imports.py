"""A group that begins with a replay, and has a member without the `replay` permission."""

from tests.broker.model.site import layout
from tests.broker.model.site.sessions import SESSION_S

GROUP = "$share/import/"
RELEASE_S = 3.5  # a node leaves the messages that its members don't take to the other nodes after two seconds


class Imports:
    def __init__(self, site):
        self._site, self._records = site, site.records

    def import_history(self, topic_filter, ending):
        """Only the importer gets the history, and all of it. The helper shares the new messages.

        The importer is slow at first. Then it "reads", "reconnects" and reads, or "leaves" the group.
        """
        site, records = self._site, self._records
        importer = site.connect("importer", receive_maximum=1, session_expiry_interval=SESSION_S)
        history, begun_at = records.acknowledged(topic_filter), site.moment()
        if not (site.is_writable and importer.is_open):
            importer.close()
            return
        assert importer.subscribe((f"{GROUP}$replay/earliest/{topic_filter}", 1)), f"replay refused: {topic_filter}"
        helper = site.connect(layout.HELPER)
        assert helper.subscribe((GROUP + topic_filter, 1)), f"refused: {layout.HELPER}"
        imported = importer.read(acknowledges=False)
        if ending != "reads":
            importer.close()
        site.wait(RELEASE_S)
        if ending != "reads":
            importer = site.connect("importer", clean_start=ending == "leaves", session_expiry_interval=SESSION_S)
        is_member = ending == "reads" or importer.connack[0]
        site.parts["publishers"].publish([topic for topic in layout.TOPICS if layout.matches(topic_filter, topic)])
        new = [message for message in records.acknowledged(topic_filter) if message.moment > begun_at]
        imported += importer.read(patience_s=max(RELEASE_S, site.patience_s))
        helped = helper.read()
        importer.close()
        helper.close()
        site.connect("importer").close()
        self._check(imported, helped, history * bool(is_member) + new, begun_at)

    def _check(self, imported, helped, owed, begun_at):
        records = self._records
        imported, helped = (set(map(records.message_in, packets)) for packets in (imported, helped))
        for message in helped:
            assert message.record.moment > begun_at, f"denied: {layout.HELPER} got the older {message}"
        for message in owed:
            is_missing = message not in imported | helped and records.is_readable(message.record)
            assert not is_missing, f"import skips: {message}"
