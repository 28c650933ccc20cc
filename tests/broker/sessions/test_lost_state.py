"""What a start does about the stored state that was in damaged frames of the journal."""

import pytest

from highway.broker.sessions.stored_format import cautious_puts, encode_offsets, packet_key, position_key
from highway.foundations.stored_keys import IN_FLIGHT
from highway.storage import LostState
from highway.storage.checkpoint.meta import Meta


@pytest.mark.parametrize("length", range(len(IN_FLIGHT), 6))
def test_a_key_that_the_damage_has_shortened_does_not_prevent_the_start(length):
    """The keys come from frames with a wrong checksum. Only compiled code can fail here."""
    in_flight, position = packet_key(IN_FLIGHT, "door", 1), position_key("door", "other", b"")
    lost = LostState({in_flight, in_flight[:length]}, earlier={position: encode_offsets(3)})
    assert cautious_puts(Meta({position: encode_offsets(9)}), lost) == [(position, encode_offsets(3))]
