"""Runs the discovery method that the settings name. Each method's client is imported only when it is used."""

import time

from kvorum.base.net.resolver import Resolver
from kvorum.base.telemetry.log import Logger
from kvorum.node.config import Config
from kvorum.node.initial_cluster import format_initial_cluster
from kvorum.node.start.first_start import Members
from kvorum.node.start.ids import member_id
from kvorum.node.start.interrupt import interruptible


def discover(config: Config, log: Logger, *, should_register: bool = True) -> Members:
    """The initial members. A proxy only observes them. Raises StartFailed, ClusterFull and Interrupted."""
    advertised = config.initial_advertise_peer_urls
    registration = format_initial_cluster({config.name: advertised})
    with interruptible():
        if config.v2_discovery is not None:
            from kvorum.node.start.v2_registry import Registry
            from kvorum.node.start.v2_registry_client import RegistryClient

            registry = Registry(RegistryClient(config.v2_discovery, log), time.sleep, log)
            if not should_register:
                return registry.observe()
            return registry.join(member_id(advertised, config.v2_discovery.url), registration)
        if config.discovery is not None:
            from kvorum.node.start import registry_client

            if not should_register:
                return registry_client.observe(config.discovery, log)
            return registry_client.discover(
                config.discovery, member_id(advertised, config.discovery.token), registration, log
            )
        from kvorum.base.net.srv import srv_records
        from kvorum.node.start import discovery_srv

        members = discovery_srv.discover(
            config.name if should_register else None,
            config.discovery_srv,
            config.discovery_srv_name,
            advertised if should_register else (),
            lambda service: [(record.target, record.port) for record in srv_records(service)],
            Resolver(log, timeout_s=0.0),
            log,
        )
        if config.peer_tls.trusted_ca_file and all(url.is_secure for url in config.listen_peer_urls):
            discovery_srv.reject_plain_peers(members)
        return members
