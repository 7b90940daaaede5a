"""An in-memory `Kubernetes` for the chart's Jobs."""

from copy import deepcopy

from ops.kubernetes.chart_api import Conflict


def _merge(item, fields):
    for key, value in fields.items():
        if value is None:
            item.pop(key, None)
        elif isinstance(value, dict):
            _merge(item.setdefault(key, {}), value)
        else:
            item[key] = value


def _matches(labels, term):
    key, _, value = term.partition("=")
    return labels.get(key) == value if value else (key.lstrip("!") in labels) != key.startswith("!")


def labels_of(component, instance="db"):
    labels = {"name": "kvorum", "instance": instance, "component": component}
    return {f"app.kubernetes.io/{key}": value for key, value in labels.items()}


class FakeApi:
    def __init__(self):
        self.objects = {}

    def add(self, kind, name, metadata=None, **fields):
        self.objects[kind, name] = {"metadata": {"name": name, **(metadata or {})}, **fields}

    def get(self, kind, name):
        return deepcopy(self.objects.get((kind, name)))

    def find(self, kind, selector=""):
        items = [self.get(*key) for key in self.objects if key[0] == kind]
        terms = selector.split(",") if selector else ()
        return [item for item in items if all(_matches(item["metadata"].get("labels", {}), term) for term in terms)]

    def create(self, kind, item):
        if (kind, item["metadata"]["name"]) in self.objects:
            raise Conflict("it exists")
        self.replace(kind, item)

    def replace(self, kind, item):
        self.objects[kind, item["metadata"]["name"]] = deepcopy(item)

    def patch(self, kind, name, fields):
        _merge(self.objects[kind, name], fields)

    def delete(self, kind, name, _version=""):
        self.objects.pop((kind, name), None)
