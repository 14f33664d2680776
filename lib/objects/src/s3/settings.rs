//! The settings that AWS tools share: environment variables, and a profile in the config and credentials files.
//!
//! Any value may be a secret, so errors name only variables and files.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};

use reqwest::Url;

use crate::target::read_chunk;

/// The limit for a file of settings or a token.
const MAX_FILE_BYTES: u64 = 16 << 20;

/// The domains of AWS's partitions by the prefixes of their regions, from AWS's `partitions.json` in botocore 1.45.16.
const PARTITION_DOMAINS: [(&str, &str); 6] = [
    ("cn-", "amazonaws.com.cn"),
    ("eusc-", "amazonaws.eu"),
    ("us-iso-", "c2s.ic.gov"),
    ("us-isob-", "sc2s.sgov.gov"),
    ("eu-isoe-", "cloud.adc-e.uk"),
    ("us-isof-", "csp.hci.ic.gov"),
];
/// The domain of the standard partition and of GovCloud. AWS's tools also assume it for an unknown region.
const STANDARD_DOMAIN: &str = "amazonaws.com";

/// Values by name.
pub(super) type Values = BTreeMap<String, String>;

pub(super) struct Settings {
    variables: Values,
    profile: Values,
}

impl Settings {
    /// Reads the profile that the variables select.
    pub(super) fn read(variables: Values) -> io::Result<Settings> {
        let mut settings = Settings { variables, profile: Values::new() };
        let config = settings.shared_file("AWS_CONFIG_FILE", "config")?;
        let credentials = settings.shared_file("AWS_SHARED_CREDENTIALS_FILE", "credentials")?;

        let name = settings.variable("AWS_PROFILE").unwrap_or("default");
        let sections = [
            section(&config, name),
            section(&config, &format!("profile {name}")),
            section(&credentials, name),
        ];
        if name != "default" && sections.iter().all(Option::is_none) {
            return Err(invalid(
                "the profile in AWS_PROFILE is neither in the config file nor in the credentials file",
            ));
        }

        settings.profile = sections.into_iter().flatten().flatten().collect();
        let services =
            settings.property("services").and_then(|name| section(&config, &format!("services {name}")));
        settings.profile.extend(services.unwrap_or_default());
        Ok(settings)
    }

    fn shared_file(&self, variable: &str, name: &str) -> io::Result<String> {
        let (read, ignored): (_, &[_]) = match (self.variable(variable), self.variable("HOME")) {
            (Some(path), _) => (read_text(path), &[ErrorKind::NotFound]),
            // A service often has no usable home directory.
            (None, Some(home)) => (
                read_text(&format!("{home}/.aws/{name}")),
                &[ErrorKind::NotFound, ErrorKind::NotADirectory, ErrorKind::PermissionDenied],
            ),
            (None, None) => return Ok(String::new()),
        };
        read.or_else(|error| if ignored.contains(&error.kind()) { Ok(String::new()) } else { Err(error) })
    }

    /// An environment variable. An empty one counts as unset.
    pub(super) fn variable(&self, name: &str) -> Option<&str> {
        self.variables.get(name).map(|value| value.trim()).filter(|value| !value.is_empty())
    }

    /// A property of the profile.
    pub(super) fn property(&self, name: &str) -> Option<&str> {
        self.profile.get(name).map(String::as_str)
    }

    /// The variable `AWS_NAME`, or else the property `name`.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.variable(&format!("AWS_{}", name.to_uppercase())).or(self.property(name))
    }

    pub(super) fn region(&self) -> io::Result<&str> {
        let region = self.variable("AWS_REGION").or(self.variable("AWS_DEFAULT_REGION"));
        Some(region.or(self.property("region")).unwrap_or("us-east-1"))
            .filter(|region| region.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c)))
            .ok_or_else(|| invalid("AWS_REGION must be a name such as eu-west-1"))
    }

    /// The URL of the service `s3` or `sts`.
    pub(super) fn endpoint(&self, service: &str) -> io::Result<Url> {
        let region = self.region()?;
        let partition = PARTITION_DOMAINS.into_iter().find(|(prefix, _)| region.starts_with(prefix));
        let domain = partition.map_or(STANDARD_DOMAIN, |(_, domain)| domain);
        let amazon = format!("https://{service}.{region}.{domain}");
        let given = self
            .variable(&format!("AWS_ENDPOINT_URL_{}", service.to_uppercase()))
            .or(self.variable("AWS_ENDPOINT_URL"))
            .or(self.property(&format!("{service}.endpoint_url")))
            .or(self.property("endpoint_url"));
        let url = http_url("AWS_ENDPOINT_URL", given.unwrap_or(&amazon))?;
        if url.query().is_some() || url.fragment().is_some() {
            return Err(invalid("AWS_ENDPOINT_URL must not contain '?' or '#'"));
        }
        Ok(url)
    }

    /// The URL with the bucket in its host name, if that style is selected. None if the bucket goes in the path, as it
    /// must for an IP address, or for a name that cannot be part of a host name or match a certificate.
    pub(super) fn virtual_host(&self, bucket: &str) -> io::Result<Option<Url>> {
        match self.variable("AWS_S3_ADDRESSING_STYLE").or(self.property("s3.addressing_style")) {
            None | Some("path" | "auto") => return Ok(None),
            Some("virtual") => {}
            Some(_) => return Err(invalid("AWS_S3_ADDRESSING_STYLE must be path, virtual or auto")),
        }
        let mut url = self.endpoint("s3")?;
        let fits = |c| matches!(c, 'a'..='z' | '0'..='9' | '-') || (c == '.' && url.scheme() == "http");
        let host =
            url.domain().filter(|_| bucket.chars().all(fits)).map(|domain| format!("{bucket}.{domain}"));
        Ok(host.is_some_and(|host| url.set_host(Some(&host)).is_ok()).then_some(url))
    }
}

/// Parses the URL in a variable.
pub(super) fn http_url(variable: &str, text: &str) -> io::Result<Url> {
    Url::parse(text)
        .ok()
        .filter(|url| matches!(url.scheme(), "http" | "https") && !text.contains('@'))
        // object_store expects both parsers to accept it.
        .filter(|url| url.as_str().parse::<http::Uri>().is_ok())
        .ok_or_else(|| invalid(&format!("{variable} must be an http:// or https:// URL without credentials")))
}

pub(super) fn invalid(problem: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidInput, problem)
}

/// Reads a file without its byte order mark and surrounding white space.
pub(super) fn read_text(path: &str) -> io::Result<String> {
    let bytes = std::fs::File::open(path)
        .and_then(|mut file| read_chunk(&mut file, MAX_FILE_BYTES))
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read {path:?}: {error}")))?;
    Ok(String::from_utf8_lossy(&bytes).trim_start_matches('\u{feff}').trim().to_owned())
}

/// The properties of a section, with names in lower case. A property indented below `s3 =` is named `s3.NAME`.
fn section(file: &str, title: &str) -> Option<Values> {
    let mut found = None;
    let mut inside = false;
    let mut parent: Option<(usize, String)> = None;
    for line in file.lines() {
        let indent = line.len() - line.trim_start().len();
        let words: Vec<_> =
            line.split_whitespace().take_while(|word| !word.starts_with(['#', ';'])).collect();
        let line = words.join(" ");
        if let Some(header) = line.strip_prefix('[') {
            inside = header.split_once(']').is_some_and(|(header, _)| header.trim() == title);
            parent = None;
        }
        if !inside {
            continue;
        }

        let properties: &mut Values = found.get_or_insert_default();
        let Some((name, value)) = line.split_once('=') else { continue };
        let (name, value) = (name.trim().to_lowercase(), value.trim());
        parent = parent.filter(|(parent_indent, _)| indent > *parent_indent);
        if value.is_empty() {
            parent.get_or_insert((indent, format!("{name}.")));
        } else {
            let prefix = parent.as_ref().map_or("", |(_, prefix)| prefix);
            properties.insert(format!("{prefix}{name}"), value.to_owned());
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_endpoint_depends_on_the_region() {
        for (region, host) in [
            ("", "us-east-1.amazonaws.com"),
            ("eu-west-1", "eu-west-1.amazonaws.com"),
            ("cn-north-1", "cn-north-1.amazonaws.com.cn"),
            ("eusc-de-east-1", "eusc-de-east-1.amazonaws.eu"),
            ("us-gov-west-1", "us-gov-west-1.amazonaws.com"),
            ("us-iso-east-1", "us-iso-east-1.c2s.ic.gov"),
            ("us-isob-east-1", "us-isob-east-1.sc2s.sgov.gov"),
            ("eu-isoe-west-1", "eu-isoe-west-1.cloud.adc-e.uk"),
            ("us-isof-south-1", "us-isof-south-1.csp.hci.ic.gov"),
        ] {
            let variables = [("AWS_DEFAULT_REGION", region), ("AWS_S3_ADDRESSING_STYLE", "virtual")];
            let settings = Settings::read(variables.map(|(name, value)| (name.into(), value.into())).into());
            let settings = settings.unwrap();
            assert_eq!(settings.endpoint("s3").unwrap().as_str(), format!("https://s3.{host}/"));
            assert_eq!(settings.endpoint("sts").unwrap().as_str(), format!("https://sts.{host}/"));
            assert_eq!(
                settings.virtual_host("b").unwrap().unwrap().as_str(),
                format!("https://b.s3.{host}/")
            );
        }
    }

    #[test]
    fn the_bucket_goes_in_the_host_name_where_it_can() {
        for (style, endpoint, bucket, url) in [
            ("virtual", "", "etcd-1", Some("https://etcd-1.s3.us-east-1.amazonaws.com/")),
            ("virtual", "http://s3.test:9000", "a.b", Some("http://a.b.s3.test:9000/")),
            ("virtual", "https://s3.test", "a.b", None),
            ("virtual", "https://s3.test", "Old_Name", None),
            ("virtual", "http://127.0.0.1:9000", "etcd", None),
            ("path", "https://s3.test", "etcd", None),
            ("", "https://etcd.test", "etcd", None),
        ] {
            let variables = [("AWS_S3_ADDRESSING_STYLE", style), ("AWS_ENDPOINT_URL", endpoint)];
            let settings = Settings::read(variables.map(|(name, value)| (name.into(), value.into())).into());
            assert_eq!(settings.unwrap().virtual_host(bucket).unwrap().as_ref().map(Url::as_str), url);
        }
    }

    #[test]
    fn a_profile_names_endpoints_for_all_services_or_for_one() {
        let dir = trilith_testkit::TempDir::new("endpoints");
        let config =
            "[default]\nendpoint_url=http://all\nservices=x\n[services x]\ns3=\n endpoint_url=http://one";
        std::fs::write(dir.join("config"), config).unwrap();
        let variables = [("AWS_CONFIG_FILE".into(), dir.join("config").display().to_string())];
        let settings = Settings::read(variables.into()).unwrap();
        assert_eq!(settings.endpoint("s3").unwrap().as_str(), "http://one/");
        assert_eq!(settings.endpoint("sts").unwrap().as_str(), "http://all/");
    }
}
