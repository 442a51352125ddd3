"""Tests the submission of jobs. Run it with `fated chaos -- pytest`."""

import os
import uuid

import pytest
from jobs import Jobs


@pytest.fixture
def jobs():
    return Jobs(os.environ["ETCD_ENDPOINTS"].split(","), f"{uuid.uuid4()}/")


def test_each_job_is_stored_once(jobs):
    names = [f"invoice-{number:02}" for number in range(20)]
    for name in names:
        assert jobs.submit(name, f"book {name}")
    assert jobs.inputs() == [f"book {name}" for name in names]


def test_a_taken_name_is_rejected(jobs):
    assert jobs.submit("invoice", "first")
    assert not jobs.submit("invoice", "second")
    assert jobs.inputs() == ["first"]
