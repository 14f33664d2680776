//! The self-signed certificate for `--auto-tls` and `--peer-auto-tls`, generated on the first start and then reused.

use std::io::Write;
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    KeyUsagePurpose,
};
use trilith_disk::{Disk, RealDisk};
use trilith_rpc::url::Url;
use trilith_tls::Settings;

/// Keeps the expiry year within four digits.
const YEARS_MAX: u32 = 5000;
const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// Returns settings that use `cert.pem` and `key.pem` in `dir`. If either is missing, generates both for the hosts in
/// `listen`. As in etcd, all other certificate settings are discarded, and the dialer does not verify servers.
///
/// # Errors
/// A file cannot be written, or `years` is out of range.
pub fn self_signed(settings: Settings, dir: &Path, listen: &[Url], years: u32) -> Result<Settings, String> {
    if years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }

    let (cert, key) = (dir.join("cert.pem"), dir.join("key.pem"));
    if !cert.exists() || !key.exists() {
        let hosts: Vec<&str> = listen.iter().filter_map(Url::host_port).map(|(host, _)| host).collect();
        write(
            dir,
            &cert,
            &key,
            generate(&hosts, years).map_err(|error| format!("cannot generate a certificate: {error}"))?,
        )?;
        let (dir, hosts) = (dir.display().to_string(), hosts.join(","));
        log::info!(folder = dir.as_str(), hosts = hosts.as_str(), years; "generated a self-signed certificate");
    }

    let (limits, alpn) = (settings.limits, settings.alpn);
    Ok(Settings {
        cert_file: cert,
        key_file: key,
        insecure_skip_verify: true,
        limits,
        alpn,
        ..Settings::default()
    })
}

fn write(dir: &Path, cert: &Path, key: &Path, (cert_pem, key_pem): (String, String)) -> Result<(), String> {
    let failed =
        |path: &Path, error: &dyn std::fmt::Display| format!("cannot create {}: {error}", path.display());
    RealDisk.create_dir_all(dir).map_err(|error| failed(dir, &error))?;

    // Write each file atomically, because a later start trusts any file that exists.
    for (path, text, mode) in [(key, key_pem, 0o600), (cert, cert_pem, 0o644)] {
        let new = path.with_extension("new");
        let opened =
            std::fs::OpenOptions::new().write(true).create(true).truncate(true).mode(mode).open(&new);
        opened
            .and_then(|mut file| {
                file.set_permissions(std::fs::Permissions::from_mode(mode))?;
                file.write_all(text.as_bytes())?;
                file.sync_all()?;
                std::fs::rename(&new, path)
            })
            .map_err(|error| failed(path, &error))?;
    }

    std::fs::File::open(dir).and_then(|dir| dir.sync_all()).map_err(|error| failed(dir, &error))?;
    Ok(())
}

/// Generates a certificate and its key, both as PEM.
fn generate(hosts: &[&str], years: u32) -> Result<(String, String), String> {
    let hosts: Vec<String> = hosts.iter().map(|host| (*host).to_owned()).collect();
    let key = KeyPair::generate().map_err(|error| error.to_string())?;

    let mut params = CertificateParams::new(hosts).map_err(|error| error.to_string())?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "etcd");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);

    let now = SystemTime::now();
    let end = now.checked_add(YEAR.saturating_mul(years));
    let last = end
        .filter(|_| years <= YEARS_MAX)
        .ok_or(format!("a validity of {years} years exceeds {YEARS_MAX}"))?;
    params.not_before = now.into();
    params.not_after = last.into();

    let cert = params.self_signed(&key).map_err(|error| error.to_string())?;
    Ok((cert.pem(), key.serialize_pem()))
}
