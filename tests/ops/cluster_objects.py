"""Kubernetes objects that kvorum's manifests need: cert-manager's CRDs, nodes and volumes.

The schemas have the cert-manager fields that the manifests use, so a misspelt one is rejected.
"""

from collections.abc import Mapping, Sequence
from typing import Any

STRING = {"type": "string"}
STRING_LIST = {"type": "array", "items": STRING}


def _object_schema(*required: str, **fields: Any) -> dict[str, Any]:
    return {"type": "object", "properties": fields, "required": list(required)}


USAGES = {"type": "array", "items": {"type": "string", "enum": ["server auth", "client auth"]}}
CERTIFICATE = _object_schema(
    "secretName",
    "issuerRef",
    secretName=STRING,
    commonName=STRING,
    dnsNames=STRING_LIST,
    isCA={"type": "boolean"},
    duration=STRING,
    usages=USAGES,
    privateKey=_object_schema(
        algorithm={"type": "string", "enum": ["RSA", "ECDSA", "Ed25519"]}, size={"type": "integer"}
    ),
    issuerRef=_object_schema("name", name=STRING, kind=STRING, group=STRING),
)
ISSUER = _object_schema(selfSigned=_object_schema(), ca=_object_schema("secretName", secretName=STRING))


def _crd(kind: str, spec: Mapping[str, Any]) -> dict[str, Any]:
    plural = f"{kind.lower()}s"
    schema = {"openAPIV3Schema": _object_schema("spec", spec=spec)}
    return {
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": f"{plural}.cert-manager.io"},
        "spec": {
            "group": "cert-manager.io",
            "scope": "Namespaced",
            "names": {"kind": kind, "plural": plural, "singular": kind.lower()},
            "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
        },
    }


CERT_MANAGER = [_crd("Certificate", CERTIFICATE), _crd("Issuer", ISSUER)]


def nodes_and_volumes(count: int) -> Sequence[dict[str, Any]]:
    capacity = {"cpu": "2", "memory": "4Gi", "pods": "10"}
    objects: list[dict[str, Any]] = []
    for number in range(count):
        name = f"node-{number}"
        objects.append(
            {
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": name, "labels": {"kubernetes.io/hostname": name}},
                "status": {
                    "capacity": capacity,
                    "allocatable": capacity,
                    "conditions": [{"type": "Ready", "status": "True", "reason": "Made", "message": "by a test"}],
                },
            }
        )
        objects.append(
            {
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": f"disk-{number}"},
                "spec": {
                    "capacity": {"storage": "20Gi"},
                    "accessModes": ["ReadWriteOnce"],
                    "hostPath": {"path": f"/disks/{number}"},
                },
            }
        )
    return objects
