"""`make mutations` runs only weekly, so its table has to follow the source with each change."""

from tests.crash.mutations import DELIVERY_MUTANTS, MUTANTS, ROOT


def test_every_mutation_applies_to_the_source():
    counts = {
        mutant: (ROOT / mutant.file).read_text("utf-8").count(mutant.before) for mutant in MUTANTS + DELIVERY_MUTANTS
    }
    assert [mutant.name for mutant, count in counts.items() if count != mutant.times] == []


def test_the_tests_of_every_mutation_exist():
    names = {test.partition("[")[0] for mutant in MUTANTS + DELIVERY_MUTANTS for test in mutant.tests}
    for name in sorted(names):
        file, _, function = name.partition("::")
        assert f"def {function or 'test_'}" in (ROOT / file).read_text("utf-8"), name
