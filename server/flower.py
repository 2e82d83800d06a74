"""Every rule as a strategy of Flower. Importing this module imports flwr, and checks its version."""

import fedgen.flower.private  # noqa: F401
from fedgen.flower.server.model import ModelArrays
from fedgen.flower.server.strategy import RuleStrategy as RuleStrategy
from fedgen.flower.server.strategy import reported as reported

Model = ModelArrays
