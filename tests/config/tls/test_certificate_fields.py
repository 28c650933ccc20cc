"""The subjects and dates of certificates, compared with those that OpenSSL reads."""

import datetime as dt
import random
import ssl
from pathlib import Path

import certifi
import trustme

from highway.config.tls.certificate_fields import read_certificates


def test_public_authorities_are_read_as_openssl_reads_them():
    expected = [
        (
            ", ".join(value for part in one["subject"] for _, value in part),
            ssl.cert_time_to_seconds(one["notBefore"]),
            ssl.cert_time_to_seconds(one["notAfter"]),
        )
        for one in ssl.create_default_context(cafile=certifi.where()).get_ca_certs()
    ]
    assert len(expected) > 50
    assert sorted(read_certificates(Path(certifi.where()).read_bytes())) == sorted(expected)


def test_both_forms_of_dates_are_read_beside_a_key_and_with_windows_line_ends():
    authority, begin = trustme.CA(), dt.datetime(1970, 1, 1, tzinfo=dt.UTC)
    for year in (1999, 2049, 2050, 9999):
        end = dt.datetime(year, 12, 31, 23, 59, 59, tzinfo=dt.UTC)
        made = authority.issue_cert("a", common_name="Köln", not_before=begin, not_after=end)
        (found,) = read_certificates(made.private_key_and_cert_chain_pem.bytes().replace(b"\n", b"\r\n"))
        assert (found.subject.endswith(", Köln"), found.end) == (True, end.timestamp())


def test_a_damaged_certificate_does_not_hide_the_next_one():
    good, dice = trustme.CA().cert_pem.bytes(), random.Random(1)
    for _ in range(1000):
        damaged = bytearray(ssl.PEM_cert_to_DER_cert(good.decode()))
        damaged[dice.randrange(250)] = dice.randrange(256)
        cut = bytes(damaged[: dice.choice([None, dice.randrange(250)])])
        assert read_certificates(ssl.DER_cert_to_PEM_cert(cut).encode() + good)[-1:] == read_certificates(good)


def test_a_name_in_latin_1_does_not_hide_the_dates():
    good = trustme.CA(organization_name="Koln").cert_pem.bytes()
    teletex = ssl.PEM_cert_to_DER_cert(good.decode()).replace(b"\x0c\x04Koln", b"\x14\x04K\xf6ln")
    (found,) = read_certificates(ssl.DER_cert_to_PEM_cert(teletex).encode())
    assert found.subject.startswith("serial number ")
    assert found.end == read_certificates(good)[0].end
