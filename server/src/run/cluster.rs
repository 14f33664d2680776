//! Finds the cluster at a first start: through DNS, a discovery service, or the other members.

use trilith_member::config::Join;
use trilith_member::quarantine::{Cause, Quarantine};
use trilith_net::tls::Connector;

use super::failure::Failure;
use super::{bootstrap, join};
use crate::config::Config;
use crate::config::discovery::Discovery;
use crate::discovery::{self, JoinError, directory};
use crate::peer::{Listener, Remote};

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
fn discover_by_dns(config: &mut Config) -> Result<(), String> {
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

/// Checks a first start with the other members. Returns this member's ids and the others if it joins a running
/// cluster.
pub(super) async fn contact_peers(
    config: &mut Config,
    dialer: &Connector,
    listener: &Listener,
    first_start: bool,
) -> Result<Option<(Join, Vec<Remote>)>, Failure> {
    if !first_start {
        return Ok(None);
    }

    if let Some(options) = &config.join {
        let joined = tokio::select! {
            joined = Box::pin(join::enter(config, options, dialer, listener)) => joined?,
            never = listener.refuse_all() => match never {},
        };
        config.member.existing = joined.is_some();
        return Ok(joined);
    }

    discover_by_service(config).await?;
    discover_by_directory(config).await?;
    if config.member.existing {
        tokio::select! {
            joined = Box::pin(bootstrap::join(config, dialer)) => Ok(Some(joined?)),
            never = listener.refuse_all() => match never {},
        }
    } else {
        // Members that start together would otherwise wait for each other until their requests time out.
        let checked = tokio::select! {
            checked = bootstrap::check_new(config, dialer) => checked,
            never = listener.refuse_all() => match never {},
        };
        let Err(error) = checked else { return Ok(None) };
        let (disk, snap_dir) = (&*config.member.disk, config.member.snap_dir());
        if error.is_removed || !disk.exists(&config.member.store_path()) {
            return Err(error);
        }
        // The log was lost before the first checkpoint.
        Quarantine::impose(disk, &snap_dir, Cause::LostEntries, "the cluster knows it, but it has no log");
        Ok(None)
    }
}
