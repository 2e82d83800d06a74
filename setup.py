"""The packages and the compiled kernels; all else that setuptools needs to know is in pyproject.toml."""

from glob import glob

from setuptools import Extension, find_packages, setup

# The links fedgen/clients and fedgen/server are for development only: zip archives and some checkouts lose them.
FOLDERS = {"fedgen": "fedgen", "fedgen.clients": "clients", "fedgen.server": "server"}
SUBPACKAGES = {f"{package}.{inner}" for package, folder in FOLDERS.items() for inner in find_packages(folder)}

KERNELS = Extension(
    "fedgen.machine.native.compiled",
    sources=sorted(glob("fedgen/machine/native/*.c")),
    depends=sorted(glob("fedgen/machine/native/*.h")),
    extra_compile_args=["-O3", "-ffp-contract=off", "-fno-math-errno"],  # the same bits from any compiler: vectors.h
    libraries=["m"],
    optional=True,  # without a compiler all else is installed, and training.engine = "native" says so
    py_limited_api=True,  # it knows nothing of Python, and so fits any
)

setup(
    packages=sorted({*FOLDERS, *SUBPACKAGES}),
    package_dir=FOLDERS,
    ext_modules=[KERNELS],
    options={"bdist_wheel": {"py_limited_api": "cp314"}},
)
