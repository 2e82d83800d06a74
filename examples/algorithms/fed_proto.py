"""FedProto (Y. Tan et al., arXiv 2105.00243): clients keep their models, and exchange the mean features of classes.

Clients are evaluated with their classifier heads, not by the nearest prototype.
"""

import torch
from torch.nn.functional import cross_entropy, mse_loss


def fit(model, loader, context, weight: float = 1.0):
    prototypes, optimizer = context.received.get("prototypes", {}), context.optimizer(model)
    for _ in range(context.epochs):
        for x, y in loader:
            features = model.body(x)
            own = zip(y.tolist(), features.detach(), strict=True)
            distance = mse_loss(features, torch.stack([prototypes.get(label, row) for label, row in own]))
            loss = cross_entropy(model.head(features), y)
            optimizer.zero_grad()
            (loss + weight * distance).backward()
            optimizer.step()
    with torch.no_grad():
        features, labels = map(torch.cat, zip(*((model.body(x), y) for x, y in loader), strict=True))
    for label in labels.unique().tolist():
        context.send[label] = {"sum": features[labels == label].sum(0), "count": int((labels == label).sum())}
    return {"loss": loss, "distance": distance}


def server(model, replies, context):
    context.send["prototypes"] = prototypes = context.state  # classes that nobody sent keep their prototypes
    for label in sorted({label for reply in replies for label in reply.sent}):
        parts = [reply.sent[label] for reply in replies if label in reply.sent]
        prototypes[label] = sum(part["sum"] for part in parts) / sum(part["count"] for part in parts)
