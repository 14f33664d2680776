//! Finds the initial cluster at a first start: through DNS or a discovery service.

use super::failure::Failure;
use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::discovery::{self, JoinError, directory};

/// Checks the flags that only a first start uses.
pub(super) fn prepare_first_start(config: &mut Config) -> Result<(), String> {
    match &config.join {
        Some(_) if config.member.force_new_cluster => {
            Err("--force-new-cluster needs a member with data; remove it to let --trilith-join add this one"
                .into())
        }
        Some(options) if !options.may_bootstrap => Ok(()),
        _ => {
            discover_by_dns(config)?;
            config.verify_bootstrap()
        }
    }
}

/// Looks up the initial cluster in DNS, if --discovery-srv asks for that.
pub(super) fn discover_by_dns(config: &mut Config) -> Result<(), String> {
    let srv = match &config.discovery {
        Discovery::Srv(srv) => srv,
        Discovery::Service(_) | Discovery::Directory(_) if config.member.existing => {
            return Err("discovery URL should not be set when joining existing initial cluster".to_owned());
        }
        Discovery::Directory(found) => return directory::check(found).map_err(|error| error.to_string()),
        Discovery::Service(_) | Discovery::Off => return Ok(()),
    };
    let resolver = trilith_dns::Resolver::system();
    let found = discovery::cluster_from_srv(&resolver, srv, &config.member.name, &config.advertise_peer_urls);
    config.initial_cluster = found.map_err(|error| error.to_string())?;
    Ok(())
}

/// Finds the initial cluster through the discovery service, if there is one.
async fn discover_by_service(config: &mut Config) -> Result<(), String> {
    let Discovery::Service(service) = &config.discovery else { return Ok(()) };
    let found = discovery::join(service, &config.member.name, &config.advertise_peer_urls).await;
    if let Err(error) = &found {
        let (token, refused) = (service.token.as_str(), matches!(error, JoinError::Refused(_)));
        let error = error.to_string();
        if !refused {
            log::warn!("discovery-token" = token, error = error.as_str();
                "failed to bootstrap; discovery token was already used");
            log::warn!("do not reuse discovery token; generate a new one to bootstrap a cluster");
        }
    }
    config.initial_cluster = found.map_err(|error| error.to_string())?;
    config.verify_bootstrap()
}

/// Finds the initial cluster in the directory of --discovery, if there is one.
async fn discover_by_directory(config: &mut Config) -> Result<(), Failure> {
    let Discovery::Directory(settings) = &config.discovery else { return Ok(()) };
    let found = Box::pin(directory::join(settings, &config.member.name, &config.advertise_peer_urls)).await;
    config.initial_cluster = found.map_err(|error| Failure {
        needs_proxy: error == JoinError::Full && settings.falls_back_to_proxy,
        ..error.to_string().into()
    })?;
    Ok(config.verify_bootstrap()?)
}

/// Sets --initial-cluster from a discovery service of either kind, if the flags name one.
pub(super) async fn discover(config: &mut Config) -> Result<(), Failure> {
    discover_by_service(config).await?;
    discover_by_directory(config).await
}
