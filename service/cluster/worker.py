"""A wrapper of Ray's worker script that omits the imports that Muster's actors do not need."""

import runpy

from service.cluster.ray_import import import_ray

if __name__ == "__main__":
    import_ray()
    runpy.run_module("ray._private.workers.default_worker", run_name="__main__", alter_sys=True)
