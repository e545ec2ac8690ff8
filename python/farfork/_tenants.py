"""Quotas, usage and secrets of tenants."""

from dataclasses import dataclass
from typing import TypedDict


class Quota(TypedDict, total=False):
    """Limits on a tenant in the whole cluster. A limit that is None is taken from the default quota, or else is unlimited."""

    machines: int | None
    memory_bytes: int | None
    vcpus: int | None
    stored_bytes: int | None
    builds: int | None
    requests_per_second: int | None
    share_percent: int | None


@dataclass(frozen=True)
class TenantQuota:
    """A tenant's `own` limits, the `limits` that apply including defaults, and the resources that it holds."""

    tenant: str
    own: Quota
    limits: Quota
    used: dict[str, int]
    submit_builds: bool
    """Whether its `submit` users may build images."""


@dataclass(frozen=True)
class Usage:
    """Resources that a tenant's machines have held, multiplied by the time. `value` is that of the requested label."""

    tenant: str
    value: str | None
    starts: int
    machine_seconds: float
    vcpu_seconds: float
    gib_seconds: float


@dataclass(frozen=True)
class Secret:
    """A secret, without its value. `version` counts how often it has been stored."""

    id: str
    tenant: str
    name: str
    hosts: list[str]
    header: str
    prefix: str
    allow_http: bool
    metadata: dict[str, str]
    version: int
    created_unix_ms: int
    updated_unix_ms: int
