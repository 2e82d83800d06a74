"""Aggregation rules as strategies of Flower. Importing this module imports flwr, and checks its version."""

import fedgen.plugins.flower.private  # noqa: F401
from fedgen.plugins.flower.server.model import ModelArrays
from fedgen.plugins.flower.server.strategy import RuleStrategy as RuleStrategy
from fedgen.plugins.flower.server.strategy import reported as reported

Model = ModelArrays
