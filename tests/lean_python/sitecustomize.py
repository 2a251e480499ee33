"""Python imports this file at the start of each process that has this folder on its PYTHONPATH; see
`tests.lean_python`.
"""

import atexit
import gc

gc.set_threshold(50_000)
atexit.register(gc.freeze)  # else the interpreter walks through every object once more as it ends
