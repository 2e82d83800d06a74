"""Finds and hashes what a run takes from its user: modules, the script, and input files.

`named_code.py` and `inputs.py` read the settings, `modules.py` and `script.py` find the code that they name, and
`hashes.py` hashes what was found.
"""

from fedgen.server.store.own_sources.hashes import LARGE_BYTES, hash_file, hash_modules, hash_script
from fedgen.server.store.own_sources.inputs import GENERATOR, WEIGHTS, generator_file, input_files, input_settings
from fedgen.server.store.own_sources.modules import ProjectModules, file_of, imports_in, modules_of, parse_source
from fedgen.server.store.own_sources.named_code import custom_modules, named_in_main, named_modules, named_parts
from fedgen.server.store.own_sources.script import by_value, global_names, main_code, main_texts, statements_of

__all__ = [
    "GENERATOR",
    "LARGE_BYTES",
    "WEIGHTS",
    "ProjectModules",
    "by_value",
    "custom_modules",
    "file_of",
    "generator_file",
    "global_names",
    "hash_file",
    "hash_modules",
    "hash_script",
    "imports_in",
    "input_files",
    "input_settings",
    "main_code",
    "main_texts",
    "modules_of",
    "named_in_main",
    "named_modules",
    "named_parts",
    "parse_source",
    "statements_of",
]
