"""The setting that names the label column of a table or of texts, of which there is only one."""

from pydantic import BeforeValidator

from fedgen.settings.choice import conflict

SEVERAL_TARGETS = (
    'for several targets, give data={"train": TensorDataset(x, y)} in Python, or the data set "features" an .npz file '
    'with x_train, y_train and the array targets = "numbers"; y has a column for each target'
)


def _refuse_several(value: object) -> object:
    if isinstance(value, list | tuple) and len(value) > 1:
        raise conflict(f"label: expected one column, got {[*value]!r}; {SEVERAL_TARGETS}")
    return value


ONE_COLUMN = BeforeValidator(_refuse_several)
