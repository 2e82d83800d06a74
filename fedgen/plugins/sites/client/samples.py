"""A site's samples, read with the server's preparation, and the device on which it trains."""

from dataclasses import dataclass

import torch
from torch import Tensor

from fedgen.contracts.dataset import Dataset
from fedgen.data.preparation import read_labelled
from fedgen.errors import SettingError
from fedgen.federation.data.holding_out import hold_out_local, originals_for
from fedgen.files.folders import data_folder
from fedgen.machine.device import device_name, device_of
from fedgen.plugins.sites.client.masks import add_mask
from fedgen.plugins.sites.client.offer import Offer
from fedgen.plugins.sites.client.policy import Policy
from fedgen.plugins.sites.client.site_file import SiteFile, SiteKeys
from fedgen.plugins.sites.client.states import StateFolder
from fedgen.plugins.tables.schema import Schema
from fedgen.settings.experiment import Experiment, with_values
from fedgen.settings.stored_parts import engines_with
from fedgen.streams import Streams


@dataclass(frozen=True)
class SiteSamples:
    """The data set of a site, with the indices of its training samples and of its held-out samples."""

    dataset: Dataset
    training: Tensor
    test: Tensor

    @classmethod
    def read(cls, offer: Offer, experiment: Experiment, file: SiteFile, states: StateFolder) -> SiteSamples:
        """Read and split the site's data. Raises SettingError if they do not match the offer."""
        schema = Schema.of(offer.columns) if offer.columns else None
        allow = file.keys.allow
        every_row = allow.epsilon is not None
        dataset = read_labelled(offer.reading, file.data, data_folder(file.keys.data_dir), schema, every_row)
        streams = Streams(experiment.split_seed)
        share = experiment.data.client_test
        is_secret = share > 0 and Policy.of(experiment, allow).noisy  # the split must then ignore what the rows hold
        originals = None if is_secret else originals_for(experiment, dataset)
        ((training,), (test,)) = hold_out_local(share, [torch.arange(len(dataset.y))], dataset, streams, originals)
        if is_secret:
            # If the server knew the held-out positions, adding one row would replace many training samples.
            order = _secret_order(states.secret(), len(dataset.y))
            training, test = (order[positions].sort().values for positions in (training, test))
        return cls(dataset, training, test)

    @property
    def label_counts(self) -> list[int]:
        return torch.bincount(self.dataset.y[self.training], minlength=len(self.dataset.classes)).tolist()


def _secret_order(secret: bytes, count: int) -> Tensor:
    """Return a pseudorandom permutation int64[count] that is keyed by the secret."""
    return add_mask(torch.zeros(count, dtype=torch.int64), secret).argsort()


def on_site_device(experiment: Experiment, keys: SiteKeys) -> Experiment:
    """Return the experiment for the site's device. A GPU may need another engine than the server chose."""
    device = device_name(keys.device)
    try:
        device_of(device)
    except SettingError as error:
        raise SettingError(str(error).replace("training.device", "device")) from error
    engine = experiment.training.engine
    if device == "cuda" and engine in engines_with("host_only"):
        engine = "auto"
    return with_values(experiment, training={"device": device, "engine": engine}, runtime={"data_dir": keys.data_dir})
