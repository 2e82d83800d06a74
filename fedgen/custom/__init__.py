"""What happens to a user's function, class or object, from the experiment to the result.

1. `object_names` replaces it in the settings by its import path, or else by a reference under which `objects` holds it.
2. `analysis/` hashes it for that reference, and hashes what it reads, so that a resume notices changes.
3. The registry imports it by that name in every process. `origin` tells it from fedgen's own code.
4. `arguments` binds the keys of its table, and the values that fedgen offers, to its parameters.
5. `callables` adapts a rule or an attack, and `model_factory` a function that builds a module.
6. `module_copy` copies a module, so that the user's own is never changed.
7. `seeding` seeds the global generators around each call, and `analysis.data_generators` those that a data set holds.
8. `device_transfer` moves its inputs, and `state_tree` stores what it keeps or sends, without pickle.
9. `return_checks` checks its results, and `overwriting` notices if it discards the weights that it was given.
10. If it raises, `tracebacks` carries the user's own lines to the message, from any process.
11. `bugs` tells fedgen's own failures from those of custom code, so that no handler hides them from the tests.

Trials that run it need a whole federation, and are in `fedgen.federation.trials`. Its source is hashed for the run
folder (`server/store/code_identity.py`). This file imports nothing, as settings are read without torch.
"""
