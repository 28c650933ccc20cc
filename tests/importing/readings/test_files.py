"""Files as loggers and spreadsheets save them give the right readings, or an error with the line and the remedy."""

import re
from contextlib import closing
from datetime import UTC, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from highway.descriptions import UNDESCRIBED, DescribedField, Description
from highway.importing.readings.checked_file import CheckedFile
from highway.importing.readings.formats import open_table
from highway.importing.readings.options import Options, TargetEntry
from highway.importing.readings.spool import Spool
from highway.importing.readings.table import UnusableFileError
from highway.importing.readings.zones import zone_written
from highway.readings.adjusting import adjusted, uncorrected

NOW_MS = 1_798_000_000_000  # in December 2026
BERLIN = ZoneInfo("Europe/Berlin")
SAMPLE = [("2024-03-12 13:00", {"°C": 21.5}), ("2024-03-13 00:00", {"°C": -1234.5})]


@pytest.fixture
def read(tmp_path):
    def read(data, description=UNDESCRIBED, topic="a", **flags):
        """Return (time in UTC, payload) for each row."""
        path = tmp_path / "file"
        path.write_bytes(data.encode() if isinstance(data, str) else data)
        options = Options(topic, **flags)
        table = open_table(path, options, options.time_columns)
        steps = []
        with closing(Spool()) as spool:
            CheckedFile(table, options, lambda _: TargetEntry("log", description), NOW_MS).read(spool, steps.append)
            rows = spool.first_rows(100)
        assert sum(steps) == table.size
        return [(f"{datetime.fromtimestamp(ms / 1000, UTC):%F %R}", content) for _, ms, content in rows]

    return read


@pytest.mark.slow
@pytest.mark.parametrize(
    "text",
    [
        "time,°C\n2024-03-12T13:00:00Z,21.5\n2024-03-13T01:00+01:00,-1234.5",
        "sep=;\r\nZeit;°C;\r\n12.03.2024 13:00;21,5;\r\n;;\r\n\r\n13.3.24;-1.234,5;\r\n",
        'Time zone,UTC\rDate,2024-04-01\r\rWhen, °C\r3/12/2024 1:00 PM, 21.5\r3/13/2024 12:00 AM, "-1,234.5"\r',
        'The "hall\nDate\tTime\t°C\n12/03/2024\t13.00.00\t21,5\n13/03/2024\t00.00.00\t\u22121 234,5\n',
        "°C|time|day\n21.5|13:00|12 Mar 2024\n-1234.5|24:00|March 12, 2024\n",
        "TOA5,site,CR1000\nTIMESTAMP,°C\nTS,Deg C\n,Avg\n2024-03-12 13:00,21.5\nTIMESTAMP,°C\n20240313,-1234.5\n",
        "# ts,°C\n1710248400,21.5\n# battery changed\n1710280000,NaN\n1710288000000,-1.2345E3\n",
        "date       time  °C\n2024/03/12 13:00 21.5\n2024/03/13 00:00 -1234.5\n",
        '#,"Date Time, GMT-04:00",°C\n1,2024-03-12 09:00,21.5\n2,2024-03-12 20:00,-1234.5\n',
        '{"time": "12.03.2024 13:00", "°C": 21.5}\n\n{"time": 1710288000, "°C": -1234.5, "rh": null}\n',
    ],
)
def test_usual_layouts_give_the_same_readings(read, text):
    assert read(text) == SAMPLE


@pytest.mark.parametrize("encoding", ["utf-8", "utf-16-le", "utf-16-be"])
def test_a_byte_order_mark_names_the_encoding(read, encoding):
    assert read("\ufefftime,°C\n2024-03-12 13:00,21.5\n".encode(encoding)) == SAMPLE[:1]


@pytest.mark.parametrize(
    ("encoding", "line"), [("cp1250", 3), ("cp852", 3), ("utf-16-le", 1), ("utf-16-be", 1), ("utf-32", 1)]
)
def test_another_encoding_is_refused_unless_it_is_named(read, encoding, line):
    data = "time,note\n2024-03-12 13:00,ok\n2024-03-12 14:00,čas\n".encode(encoding)
    with pytest.raises(UnusableFileError, match=r"as UTF-8, or name its encoding, such as --encoding") as refusal:
        read(data)
    assert refusal.value.line == line
    assert read(data, encoding=encoding)[1] == ("2024-03-12 14:00", {"note": "čas"})


@pytest.mark.parametrize(
    ("text", "line", "phrase"),
    [
        ("time,v\n01/02/2024,1\n02/02/2024,1", 2, "--time-format '%d/%m/%Y' or --time-format '%m/%d/%Y'"),
        ("time,v\n24/03/13,1", 2, "year first"),
        ("time temp rh\n2024-03-13 21.5 60\n2024-03-14      61", 3, "write - for each missing value"),
        ("time temp rh\r\n2024-03-13 21.5 60 \r\n2024-03-14      61 \r\n", 3, "write - for each missing value"),
        ("time temp rh \n2024-03-13 21.5 60 \n2024-03-14  61 \n", 3, "has 2 cells, but the header in line 1 has 3"),
        ("time,v\n21.04.08 23:45,1\n21.04.09 00:00,1", 2, "--time-format '%y.%m.%d %H:%M'"),
        ("time,v\n04.09.2021 00:00,1\n04.08.2021 23:00,1", 2, "--time-format '%m.%d.%Y %H:%M'"),
        ("Date,Time,v\n3/13/2024 0:00,12:00:00,1", 2, "column 'Date' or 'Time'"),
        ("Date;Heure;v\n13/03/2024;12h00;1", 2, "--time-format"),
        ("Date,Interval,v\n2024-03-13,00:15 - 00:30,1", 2, "can't be read as a date"),
        ("time,v\n13/02/2024,1\n\n02/14/2024,1", 4, "with the day first, like the others"),
        ("time,v\n2024-02-30,1", 2, "can't be read as a date"),
        ("time,v\n12:00,1", 2, "can't be read as a date"),
        ("time,v\n13.03. 12:00,1", 2, "can't be read as a date"),
        ("time,v\n45364.5,1", 2, "format the column as date"),
        ("date,hour,v\n2024-03-13,5,1", 2, "--time-format"),
        ("time,v\n1.71E+12,1", 2, "can't be read as a date"),
        ("time,v\n2024-03-13 12:00 CST,1", 2, "doesn't fit the time zone Europe/Berlin"),
        ("time,v\n2024-03-13 13:00 AM,1", 2, "can't be read as a date"),
        ("time,v\n2024-03-13 24:01,1", 2, "can't be read as a date"),
        ("time,v\n2024-03-31 02:00,1", 2, "correct or delete the row"),
        ("date,time,v\n2024-03-13,noon,1", 2, "can't be read as a date"),
        ("date,time,v\n2024-03-13,12:00,1\n2024-03-13,,1", 3, "has no time"),
        ("time,v\n2024-03-13,1\nTotal,1", 3, "delete the row"),
        ("time,v\n2034-03-13,1", 2, "in the future"),
        ("time,v\n1969-03-13,1", 2, "1970"),
        ("time,v\n2024-03-31 02:30,1", 2, "--time-zone=+0100"),
        ("start,end,v\n2024-03-13,2024-03-14,1", 2, "--time-column"),
        ("time;v\n2024-03-13;1.234", 2, "--decimal"),
        ("time,v\n2024-03-13,1\n2024-03-14,21,5", 3, "has 3 cells"),
        ("time,v,p,a,b\n2024-03-13,28,09,1013,25,,", 2, "'28,09' may be one number"),
        ("time,v,note\n2024-03-13,28,\n2024-03-14,28,09,", 3, "has 4 cells"),
        ("time,v,note\n2024-03-13,28,09,", 2, "'28,09' may be one number"),
        ('time,v\n"2024-03-13,1"', 2, "single cell"),
        ("time,v\n2024-03-13;1", 2, "separate the cells with commas"),
        ('time,v\n2024-03-13,"1\n2024-03-14,2\n', 2, "quotation marks"),
        ("time,topic,v\n2024-03-13,a,1\n2024-03-13,b,1", 3, "leave out --topic"),
        ('{"time": "2024-03-13", "v": 1}\n{"v": 1}', 2, "has no time"),
        ('[{"time": "2024-03-13", "v": 1}]', 1, "not a JSON object"),
        (b"time,v\n2024-03-13,\x81", 2, "--encoding"),
        ("2024-03-13,1\n2024-03-14,2", None, "no header"),
        ("time,v\n", None, "no readings"),
        ('"01/09/2024";"0,15";"0,25"\n"13/09/2024";"0,1";"0,4"', None, "no header"),
        ('Day;00:00-00:15;00:15-00:30\n"01/09/2024";"0,15";"0,25"\n"13/09/2024";"0,1";"0,4"', 1, "a day in each row"),
        ("Date,0:30,1:00,1:30,Total\n2024-09-01,,2,3,5", 1, "a day in each row"),
        ("Customer;Smith;;\n\nMeter;Datum;00:00 - 01:00;01:00 - 02:00\n7;01.09.2024;1,5;2", 3, "a day in each row"),
        ("Date\t12:00 AM\t12:15 AM\n9/13/2024\t1\t2", 1, "a day in each row"),
        ("Jour;00h00;00h30\n13/09/2024;1;2", 1, "a day in each row"),
        ("\n", None, "empty"),
        ("PK\x03\x04", None, "save the sheet as CSV"),
        ("PAR1 cut off", None, "Parquet file can't be read"),
    ],
)
def test_a_doubtful_file_is_refused(read, text, line, phrase):
    with pytest.raises(UnusableFileError, match=re.escape(phrase)) as refusal:
        read(text, time_zone=BERLIN)
    assert refusal.value.line == line


@pytest.mark.parametrize(
    ("text", "pattern", "in_utc"),
    [
        ("2024-03-13 1:30p", "%Y-%m-%d %I:%M%p", "03-13 12:30"),
        ("2024-03-13 12:30a", "%Y-%m-%d %H:%M%p", "03-12 23:30"),
        ("13 Apr 2024 03:00 p.m.", "%d %b %Y %H:%M %p", "04-13 13:00"),
        ("2024-03-13 15:00 PM", "%Y-%m-%d %H:%M %p", "03-13 14:00"),
        ("2024-03-13 3:00 PMUTC", "%Y-%m-%d %I:%M %p%Z", "03-13 15:00"),
        ("24.03.24 24:00", "%d.%m.%y %H:%M", "03-24 23:00"),
        ("202403312400", "%Y%m%d%H%M", "03-31 22:00"),
        ("2024-03-13T24:00:00Z", "iso8601", "03-14 00:00"),
        ("2024-03-13 12:00 UTC", "%Y-%m-%d %H:%M %Z", "03-13 12:00"),
        ("2024-03-13 12:00 GMT+0530", "%Y-%m-%d %H:%M %Z%z", "03-13 06:30"),
        ("2024-03-13 12:00 -03:30", "%Y-%m-%d %H:%M %Z", "03-13 15:30"),
        ("2024-10-27 02:30 CEST", "%Y-%m-%d %H:%M %Z", "10-27 00:30"),
        ("2024-10-27 2:30 AM CET", "%Y-%m-%d %I:%M %p %Z", "10-27 01:30"),
    ],
)
def test_every_part_of_a_time_counts_with_and_without_a_format(read, text, pattern, in_utc):
    for form in None, pattern:
        assert read(f"time,v\n{text},1", time_format=form, time_zone=BERLIN)[0][0] == f"2024-{in_utc}"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("header", "suffix", "flag", "entry", "in_utc"),
    [
        ("time", "", "+05:30", None, "06:30"),
        ("time (UTC+05:30)", "", None, None, "06:30"),
        ("time (+05:30)", "", None, None, "06:30"),
        ("Date/Time (Europe/Berlin)", "", None, "Asia/Tokyo", "10:00"),
        ("time (Europe/Berlin)", "", "UTC", None, "12:00"),
        ("time (Europe/Berlin)", "MESZ", None, None, "10:00"),
        ("time (Etc/GMT-1)", "", None, None, "11:00"),
        ("time (CET)", "", None, "Europe/Berlin", "10:00"),
        ("time (CET)", "", "UTC", None, "12:00"),
        ("time (CET)", "+02:00", None, None, "10:00"),
        ("time (SGT)", "", None, "Asia/Singapore", "04:00"),
        ("time (AST)", "", None, "Asia/Riyadh", "09:00"),
        ("time (BST)", "", None, "Asia/Dhaka", "06:00"),
        ("time", "SGT", "Asia/Singapore", None, "04:00"),
        ("time", "CET", "+01:00", None, "11:00"),
        ("time", "PDT", None, "America/Los_Angeles", "19:00"),
        ("time", "AEST", "Australia/Sydney", None, "02:00"),
    ],
)
def test_noon_is_read_in_the_named_zone(read, header, suffix, flag, entry, in_utc):
    text = f"{header},v\n2024-07-01 12:00 {suffix},1"
    assert read(text, Description(time_zone=entry), time_zone=flag and zone_written(flag))[0][0][-5:] == in_utc


@pytest.mark.parametrize(
    ("header", "suffixes", "entry"),
    [
        ("time (CET)", [""], None),
        ("time (SGT)", [""], None),
        ("time (SST)", [""], None),
        ("SST time (CET)", [""], None),
        ("EST time", [""], None),
        ("time EAT", [""], None),
        ("time (Europe/Berln)", [""], None),
        ("time_pst", [""], "Europe/Berlin"),
        ("time", ["CEST"], None),
        ("time", ["CST"], "America/Chicago"),
        ("time", ["CET", "CEST"], "Etc/GMT-1"),
        ("time", ["BRT", "BRST"], "Etc/GMT+3"),
    ],
)
def test_an_abbreviation_that_fits_no_named_zone_is_refused(read, header, suffixes, entry):
    rows = [f"2024-07-01 12:00 {suffix},1" for suffix in suffixes]
    with pytest.raises(UnusableFileError, match="--time-zone") as refusal:
        read("\n".join([f"{header},v", *rows]), Description(time_zone=entry))
    assert refusal.value.line == 1 + len(rows)


@pytest.mark.parametrize(
    "header",
    [
        "Time (ISO)",
        "Time (LST)",
        "time (localtime)",
        "CREATED_AT",
        "ZEIT",
        "Date (DD/MM/YY)",
        "time_west",
        "IST-Zeit",
        "SST time",
        "time_sst",
        "WET_TIME",
        "Est Read Date",
        "Time (est.)",
    ],
)
def test_other_words_in_a_header_are_no_zones(read, header):
    assert read(f"{header},°C\n2024-03-12 13:00,21.5") == SAMPLE[:1]


@pytest.mark.parametrize("cells", ["1/2/2024,1:00:00.5 PM", "Thu 1/2/2024,1:00p", "1/2/2024,2:00 p.m. GMT+1"])
def test_the_formats_that_an_ambiguous_date_suggests_work(read, cells):
    text = f"date,time,v\n{cells},1"
    with pytest.raises(UnusableFileError) as refusal:
        read(text)
    forms = re.findall("'(.*?)'", refusal.value.hint)
    assert [read(text, time_format=form)[0][0] for form in forms] == ["2024-02-01 13:00", "2024-01-02 13:00"]


@pytest.mark.parametrize(
    ("first", "second"), [("01.01.24", "01.02.24"), ("01.01.24 18:00", "01.02.24 8:00"), ("31.01.24 23:45", "01.02.24")]
)
def test_dates_with_dots_usually_begin_with_the_day(read, first, second):
    assert read(f"time,v\n{first},1\n{second},2")[1][0].startswith("2024-02-01")


@pytest.mark.parametrize(
    "text",
    [
        "Date;06:00 - 22:00;22:00 - 06:00\n2024-03-13;8;3",
        "Started,08:00,08:15\nExported,2024-04-01\n\ntime,v\n2024-03-13,1",
        "date,time,until,v\n2024-03-13,00:00,00:15,1\n2024-03-13,00:15,00:30,2",
    ],
)
def test_other_times_of_day_are_not_taken_for_a_day_in_each_row(read, text):
    assert read(text)[0][0] == "2024-03-13 00:00"


def test_a_time_of_day_replaces_the_midnight_that_a_spreadsheet_adds_to_a_date(read):
    assert read("Date,Time,°C\n2024-03-12 00:00:00,13:00,21.5", time_columns=("Date", "Time")) == SAMPLE[:1]


@pytest.mark.parametrize(
    "text",
    [
        "time,ID,kind,°C\nTotal,8,air,1\n2024-03-12 13:00,7,air,21.5\n2024-03-12 13:00,7,soil,9",
        '{"note": 1}\n{"time": "2024-03-12 13:00", "id": 7, "kind": "air", "°C": 21.5}',
    ],
)
def test_where_selects_rows_before_they_are_checked(read, text):
    assert read(text, conditions=(("id", "7"), ("kind", "air"))) == SAMPLE[:1]


def test_a_column_can_be_named_as_the_file_spells_it(read):
    assert read("time,Temp  1\n2024-03-12 13:00,21.5", fields=(("°C", "Temp  1"),)) == SAMPLE[:1]


@pytest.mark.parametrize(("later", "mark", "number"), [("0,5", None, 1234), ("0.5", None, 1.234), ("5", ",", 1234)])
def test_other_numbers_or_the_flag_decide_the_decimal_mark(read, later, mark, number):
    assert read(f"time;v\n2024-03-13;1.234\n2024-03-14;{later}", decimal_mark=mark)[0][1] == {"v": number}


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("Datum;Zeit;v\n13.03.2024;12.15;230,125", {}),
        ("Datum;Zeit;v\n13.03.2024;12.00.00;230,125\n13.03.2024;12.15;230,125", {}),
        ("Pvm;Klo  1;v\n13.03.2024;12.15;230,125", {"time_columns": ("Pvm", "klo 1")}),
        ("Datum;v\n03.2024;230,125", {"time_format": "%m.%Y"}),
    ],
)
def test_a_dotted_time_does_not_make_a_mark_group_thousands(read, text, flags):
    with pytest.raises(UnusableFileError, match="add --decimal point or --decimal comma"):
        read(text, **flags)


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("Datum;Zeit;v\n13.03.2024;12.15;230.125", 230.125),
        ("Datum;Zeit;v;w\n13.03.2024;12.15;230,125;0,5", 230.125),
        ("Datum;Zeit;v;w\n13.03.2024;12.15;230.125;0,5", 230125),
        ("Datum;Zeit;v;w\n13.03.2024;12.15;230,125;21.50", 230125),
        ('time,v\n1710248400.25,"230,125"', 230125),
        ("Datum\tZeit [h]\tv\n13.03.2024 12:15\t12,25\t230.125", 230125),
        ("Datum;Zeit [h];v\n13.03.2024 12:15;12,25;230.125", 230125),
    ],
)
def test_real_numbers_decide_the_decimal_mark_before_a_dotted_time(read, text, number):
    assert read(text)[0][1]["v"] == number


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize(
    ("local", "in_utc"),
    [
        ("01:30 02:00 02:30 02:00 02:30 03:00", "23:30 00:00 00:30 01:00 01:30 02:00"),
        ("01:00 02:00 02:00 03:00", "23:00 00:00 01:00 02:00"),
        ("01:30 02:10 02:10 02:50 02:20 03:00", "23:30 00:10 00:10 00:50 01:20 02:00"),
        ("02:00 02:00 02:30 02:30", "00:00 01:00 00:30 01:30"),
        ("02:30 03:00", "01:30 02:00"),
        ("01:30 02:00", "23:30 00:00"),
    ],
)
def test_each_sensors_order_resolves_the_repeated_hour(read, local, in_utc, direction):
    rows = [f"27.10.2024 {clock},{topic},1" for clock in local.split()[::direction] for topic in "ab"]
    found = read("\n".join(["time,topic,v", *rows]), Description(time_zone="Europe/Berlin"), topic=None)
    assert [time[-5:] for time, _ in found] == [clock for clock in in_utc.split()[::direction] for _ in "ab"]


def test_a_shuffled_repeated_hour_is_refused(read):
    rows = [f"27.10.2024 02:{minute},1" for minute in (30, 10, 40, 20, 50)]
    with pytest.raises(UnusableFileError, match="occurs twice"):
        read("\n".join(["time,v", *rows]), time_zone=BERLIN)


def test_cells_become_what_the_device_would_send(read):
    fields = DescribedField("temp", ("air.t", "t"), "float", scale=0.1), DescribedField("version", "fw", "text")
    entry = Description(fields, "at")
    text = "time,at,Temp,version,id,note\n2020-01-01,2024-03-13,21.5,1.10,007,'=1+1"
    sent = {"time": "2020-01-01", "air.t": 215, "fw": "1.10", "id": "007", "note": "=1+1"}
    assert read(text, entry) == [("2024-03-13 00:00", sent)]
    chosen = read(text, entry, is_raw=True, fields=(("temp", "temp"),), time_columns=("time",))
    assert chosen == [("2020-01-01 00:00", {"air.t": 21.5})]
    with pytest.raises(UnusableFileError, match="no column 'tmp'"):
        read(text, entry, fields=(("temp", "tmp"),))


def test_a_checksum_that_looks_like_an_exponent_stays_text(read):
    cells = {"9E67": "9E67", "0E12": "0E12", "12e4": "12e4", "1E+3": 1000, "1e-3": 0.001, "1.5E3": 1500, "1234": 1234}
    text = "time,v\n" + "".join(f"2024-03-{day},{cell}\n" for day, cell in enumerate(cells, 13))
    assert [content["v"] for _, content in read(text)] == list(cells.values())


@pytest.mark.parametrize(
    ("text", "content"),
    [
        pytest.param("time temp note\n2024-03-13 21.5", {"temp": 21.5}, id="optional remark"),
        pytest.param("time temp note\n  2024-03-13 21.5    ", {"temp": 21.5}, id="padded"),
        pytest.param('time state note\n2024-03-13 "a  b"', {"state": "a  b"}, id="spaces in quotes"),
        pytest.param('time temp note\n2024-03-13   21.5 ""', {"temp": 21.5}, id="empty quotes"),
        pytest.param("time   temp  rh  \n2024-03-13    -  61", {"rh": 61}, id="aligned, with a padded header"),
    ],
)
def test_a_row_with_spaces_is_read_if_no_value_can_have_moved(read, text, content):
    assert read(text) == [("2024-03-13 00:00", content)]


@pytest.mark.parametrize(("rest", "temp"), [("  19.5", 19.5), ("  19.5  ", 19.5), ("   9", 9), ("  19", 19)])
def test_an_aligned_file_may_end_in_the_middle_of_a_line(read, rest, temp):
    text = f"time        temp  rh\n2024-03-13   1.5  40\n2024-03-14{rest}"
    assert [content for _, content in read(text)] == [{"temp": 1.5, "rh": 40}, {"temp": temp}]


@pytest.mark.parametrize("last_line", ["2024-03-14        41", "2024-03-14  19.5\n2024-03-15  19.5  41"])
def test_an_aligned_row_with_a_blank_cell_is_not_taken_for_a_cut_line(read, last_line):
    with pytest.raises(UnusableFileError, match="the row has 2 cells"):
        read(f"time        temp  rh\n2024-03-13   1.5  40\n{last_line}")


@pytest.mark.parametrize("scale", [0.1, 0.001, 1000, 0.0625, -0.5, 3.6, 1 / 3])
def test_a_value_that_a_device_can_send_is_charted_unchanged(scale):
    field = DescribedField("v", "v", "float", scale=scale)
    charted = adjusted(field, [number / 10 for number in range(-300, 300)])
    assert adjusted(field, [uncorrected(field, value) for value in charted]) == charted


def test_parquet_types_become_json_values(read):
    columns = {
        "time": pa.array([1_710_248_400_000_000_001], pa.timestamp("ns", "Europe/Berlin")),
        "temp": pa.array([21.3], pa.float32()),
        "kwh": [Decimal("2.50")],
        "gps": [{"lat": 52.5}],
        "rh": [float("nan")],
    }
    file = pa.BufferOutputStream()
    pq.write_table(pa.table(columns), file)
    assert read(file.getvalue().to_pybytes()) == [("2024-03-12 13:00", {"temp": 21.3, "kwh": 2.5, "gps.lat": 52.5})]


def test_a_time_without_leading_zeros_is_read_by_the_flag_or_by_the_entry(read):
    text = "date,time,v\n" + "".join(f"2024-04-29,{clock},1\n" for clock in (0, 10, 100, 1000, 2400))
    expected = ["2024-04-29 00:00", "2024-04-29 00:10", "2024-04-29 01:00", "2024-04-29 10:00", "2024-04-30 00:00"]
    entry = Description(time_field="at", time_format="%Y-%m-%d %H%M")
    assert [time for time, _ in read(text, time_format=entry.time_format)] == expected
    assert [time for time, _ in read(text, entry)] == expected
    assert read("time,v\n2024-04-29 10:00,1", entry) == [("2024-04-29 10:00", {"v": 1})]


def test_a_very_long_column_name_is_not_repeated_in_each_row(read):
    name = "n" * 1025
    data = f"time,{name}\n2024-03-12 13:00,1\n"
    with pytest.raises(UnusableFileError, match="has more than 1,024 characters"):
        read(data)
    assert read(data, fields=[("short", name)]) == [("2024-03-12 13:00", {"short": 1})]


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ("time,a,b\n2024-03-13,28,9,", {"decimal_mark": "."}),
        ("time,a,b\n2024-03-13,28,9,\n2024-03-14,28.5,9,", {}),
        ("time;a;b\n2024-03-13;28;9;", {}),
        ("time;a;b\n2024-03-13;28;9;;\n2024-03-14;28,5;9;;", {}),
    ],
)
def test_rows_may_end_with_a_separator_that_the_header_lacks(read, text, flags):
    assert read(text, **flags)[0][1] == {"a": 28, "b": 9}
