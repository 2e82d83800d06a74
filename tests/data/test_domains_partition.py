"""The partition `domains` adds no hidden label skew, and leaves no client empty."""

import numpy as np
import pytest

from fedgen.data.label_skew import Domains
from fedgen.errors import SettingError

SORTED_LABELS = np.tile(np.repeat(np.arange(4), 60), 2)
DOMAIN = np.repeat([0, 1], 240)


@pytest.mark.parametrize(("in_file_order", "classes"), [(False, 4), (True, 1)])
def test_clients_of_sorted_files_have_all_classes(in_file_order, classes):
    shards = Domains(in_file_order=in_file_order).split(SORTED_LABELS, 8, np.random.default_rng(0), DOMAIN)
    assert [len(set(SORTED_LABELS[shard])) for shard in shards] == [classes] * 8


def test_with_beta_a_client_takes_the_first_samples_of_a_class_as_published():
    shard = Domains(beta=1.0).split(SORTED_LABELS, 2, np.random.default_rng(0), DOMAIN)[0]
    of_class = shard[SORTED_LABELS[shard] == 0]
    assert of_class.tolist() == list(range(len(of_class)))


@pytest.mark.parametrize("beta", [None, 0.001, 0.1])
@pytest.mark.parametrize("clients", [2, 20, 480])
def test_every_client_gets_samples_of_its_own_domain(beta, clients):
    for seed in range(3):
        shards = Domains(beta=beta).split(SORTED_LABELS, clients, np.random.default_rng(seed), DOMAIN)
        assert [set(DOMAIN[shard]) for shard in shards] == [{client % 2} for client in range(clients)]


def test_a_domain_with_too_few_samples_is_refused_with_a_remedy():
    with pytest.raises(SettingError, match=r"240 training samples for 241 clients.*data\.clients"):
        Domains().split(SORTED_LABELS, 481, np.random.default_rng(0), DOMAIN)
