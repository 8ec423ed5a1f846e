"""The autoscaler process, which the supervisor of Ray's head runs if a provider config is set."""

from datetime import timedelta

import structlog

from service.autoscaling.config import load_provider_config
from service.autoscaling.inventory import InventoryKeeper
from service.clock import utc_now
from service.cluster.autoscaler import ProviderLoop
from service.settings import Settings
from service.store.access.join_tokens import JoinTokenStore
from service.store.engine import open_databases
from service.store.resources.autoscaling import AutoscalingStore

TOKEN_LIFETIME = timedelta(hours=1)
"""The lifetime of a launch's join token, unless the join timeout is longer."""
SHARED_NAME = "muster"
"""The cluster name of all installations of release 0.2.0 that set none."""

log = structlog.get_logger()


def run_autoscaler(settings: Settings) -> int:
    """Start and terminate workers until the process is stopped."""
    assert settings.autoscaler is not None, "the supervisor starts this process only with a provider config"
    engine = open_databases(settings.database_url, settings.metrics_url, "autoscaler")[0]
    tokens = JoinTokenStore(engine)
    store = AutoscalingStore(engine)
    given = load_provider_config(settings.autoscaler)
    lifetime = max(TOKEN_LIFETIME, timedelta(minutes=given.join_timeout_minutes))

    def create_token() -> str:
        return str(tokens.create("autoscaler", "autoscaler", utc_now(), lifetime)["token"])

    config = given.build_ray_config(store.load_cluster_name())
    log.info("managing the provider's instances", cluster_name=config["cluster_name"])
    if config["cluster_name"] == SHARED_NAME:
        log.warning("other installations may share the cluster name muster; see docs/guides/autoscaling.md")
    provider = given.describe()
    keeper = InventoryKeeper(store, provider, given.describe_scope(config["cluster_name"]), utc_now)
    ProviderLoop(settings.ray_address, config, provider, create_token, keeper.review).run()
    return 0
