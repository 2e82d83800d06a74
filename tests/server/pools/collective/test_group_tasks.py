"""Tasks on the workers of a group, as the scoring of a saved model on GPUs needs them."""

from contextlib import closing

import pytest

from fedgen.federation import Federation
from fedgen.server.pools.on_ray.ray_group import RayGroup
from fedgen.server.pools.pool import Interrupt


@pytest.mark.ci
@pytest.mark.needs("ray")
def test_every_worker_takes_tasks_after_it_was_a_rank(tiny):
    federation = Federation(tiny(runtime={"backend": "ray", "transport": "collective", "workers": 2}))
    with closing(RayGroup(federation, 2, Interrupt())) as group:
        group.await_workers()
        group.form()
        results = group.map(lambda federation, shared, item: shared + item, [1, 2], 10)
        assert not group.is_intact  # else the next line would hang
        assert [*results] == [11, 12]
