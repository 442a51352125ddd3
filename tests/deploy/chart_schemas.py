"""Validates a JSON list of objects on standard input against the schemas of the given Kubernetes versions.

It runs in the virtual environment that `chart_objects.install_schemas` creates.
"""

import json
import sys

import kubernetes_validate
from kubernetes_validate.utils import ValidationError


def main():
    objects = json.load(sys.stdin)
    for version in sys.argv[1:]:
        for one in objects:
            try:
                used = kubernetes_validate.validate(one, version, strict=True)
            except ValidationError as error:
                place = ".".join(map(str, error.path))
                sys.exit(f"{version}: {one['kind']} {one['metadata']['name']}: {place}: {error.message}")
            if used != version:
                sys.exit(f"there are no schemas of Kubernetes {version}")


if __name__ == "__main__":
    main()
