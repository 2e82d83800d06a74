"""Updates that clients compute on an earlier version of the model, and that an asynchronous server applies later."""

from dataclasses import dataclass, replace

import torch
from torch import Tensor

from fedgen.clients.cohort import BlockClients, ExchangeInputs, SentUpdates, compute_updates
from fedgen.clients.remote_tensors import Fetch, Page
from fedgen.contracts import Broadcast
from fedgen.federation import Federation
from fedgen.federation.components import Components
from fedgen.parameters import Layout

ROWS, ORIGIN = "#rows", "#origin"


@dataclass(frozen=True)
class StaleUpdate:
    """A block's update, with the `origin_of` its version and the scale for its age."""

    sent: SentUpdates
    origin: Tensor
    scale: float = 1.0

    @classmethod
    def of(cls, sent: SentUpdates, page: Page, fetch: Fetch) -> StaleUpdate:
        """Combine the results of `train_on_version`, with remote tensors for what is in the page."""
        tensors = page.tensors(fetch)
        rows, origin = tensors.pop(ROWS), tensors.pop(ORIGIN)
        return cls(replace(sent, rows=rows, client_state=tensors), origin)

    def __call__(self, components: Components, inputs: ExchangeInputs) -> SentUpdates:
        """Return it as an update of the current model."""
        now = inputs.broadcast
        rows = self.sent.rows.to(now.start.device, copy=True)
        return replace(self.sent, rows=rebase_rows(rows, self.scale, self.origin, now, components.method.layout))


def train_on_version(
    federation: Federation, versions: dict[int, ExchangeInputs], item: tuple[int, BlockClients]
) -> tuple[SentUpdates, Page]:
    """Run the clients' side of a block on one of the versions. Its rows and client state stay with the worker."""
    inputs = versions[item[0]]
    sent = compute_updates(federation, inputs, item[1])
    origin = origin_of(inputs.broadcast, federation.method.layout)
    page = Page.of({ROWS: sent.rows, ORIGIN: origin, **sent.client_state})
    return replace(sent, rows=torch.empty(0), client_state={}), page


def origin_of(broadcast: Broadcast, model: Layout) -> Tensor:
    """Return the statistics of a version, followed by its tensors that stay with the clients."""
    own = [part for name, (part, _) in model.columns.items() if name in broadcast.local - model.statistics]
    return torch.cat([broadcast.start[part] for part in (model.statistics_slice, *own)])


def rebase_rows(rows: Tensor, scale: float, origin: Tensor, now: Broadcast, model: Layout) -> Tensor:
    """Convert updates rows[n, d] of an older model to updates of the current one, in place.

    The change of the shared parameters is scaled. Statistics and the tensors that stay with clients are averaged as
    values, so their rows become differences from the current values. Further tensors stay as they are.
    """
    shift = origin.to(rows.device) - origin_of(now, model)
    statistics = len(now.start[model.statistics_slice])
    rows[:, model.parameters] *= scale
    rows[:, model.statistics_slice] += shift[:statistics]
    if len(shift) > statistics and rows.shape[1] > model.size:  # local tensors need not be averaged at all
        rows[:, model.size :] += shift[statistics:]
    return rows
