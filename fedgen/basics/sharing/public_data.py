"""The data whose real samples a report may show without being asked."""

PUBLIC_DATASETS = ("adult", "banking77", "cifar10", "digits", "fashion_mnist", "mnist", "office_caltech10", "usps")
"""The built-in data sets whose samples anyone can download."""
