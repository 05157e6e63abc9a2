"""The notice of a script that has failed before its loop, at a real Redis."""

import contextlib
import uuid

import pytest

import degan.settings
from degan import assemble
from degan.assemble_outgoing import outgoing_of
from degan.core.runtime import connect


@pytest.mark.slow
def test_a_notice_counts_for_its_experiment_until_it_is_withdrawn(redis_url):
    plain = {"name": f"s{uuid.uuid4().hex[:8]}", "peers": [redis_url] * 2, "data": {"name": "digits"}}
    plain |= {"mode": {"name": "federated"}, "classifier": {"name": "mlp"}}
    ours, later = (degan.settings.build(plain | {"security": {"study": "study-1", "inputs": one}}) for one in "ab")
    with (
        contextlib.closing(connect.open_bus(ours, 0, print, outgoing=outgoing_of(ours))) as reader,
        contextlib.closing(connect.open_briefly(ours, 1, outgoing=outgoing_of(ours))) as failed,
    ):

        def seen():
            reader.get_leases(0)
            return [assemble.deployment_of(settings).failed(reader) for settings in (ours, later)]

        failed.put_notice("it has other layers")
        assert seen() == [[], []]
        failed.put_notice(assemble.deployment_of(ours).failure_notice(1), 600)
        assert seen() == [[1], []]
        failed.delete_notice()
        assert seen() == [[], []]
