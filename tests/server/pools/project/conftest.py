import pytest
from transfers import Transfer


@pytest.fixture
def transfer(tmp_path):
    return Transfer(tmp_path)
