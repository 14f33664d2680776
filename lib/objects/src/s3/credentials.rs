//! Finds credentials where the AWS SDKs look for them, and renews them.
//!
//! The providers of object_store are not used. They do not read profiles, and they panic if a token or the name of a
//! role ends in a newline, which would stop the member.

use std::fmt;
use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::Request;
use object_store::CredentialProvider;
use object_store::aws::AwsCredential;
use reqwest::Url;
use tokio::sync::Mutex;

use super::settings::{Settings, Values, http_url, invalid, read_text};
use super::transport::{Transport, element};

/// Containers and instances offer new credentials at least five minutes before the old ones expire.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);
/// A session from STS lasts an hour.
const STS_RENEWAL_INTERVAL: Duration = Duration::from_secs(12 * 60);
/// How many intervals old credentials stay in use while renewals fail.
const USABLE_INTERVALS: u32 = 4;

/// Properties that select an identity in an unsupported way. Ignoring them would silently use another identity.
const UNSUPPORTED: [&str; 4] = ["role_arn", "credential_process", "sso_session", "sso_start_url"];

enum Source {
    Keys(Arc<AwsCredential>),
    WebIdentity { sts: Url, role: String, token_file: String },
    Container(Url),
    Instance(Url),
}

impl Source {
    /// Selects the first source that is configured: keys in the environment, a web identity, keys in the profile, the
    /// container, or the instance.
    fn choose(settings: &Settings) -> io::Result<Source> {
        let keys = ["aws_access_key_id", "aws_secret_access_key", "aws_session_token"];
        let given = keys.map(|name| settings.variable(&name.to_uppercase()));
        if given[..2] != [None, None] {
            return credential("the environment", given).map(Source::Keys);
        }

        if let Some(file) = settings.get("web_identity_token_file") {
            let role =
                settings.get("role_arn").ok_or_else(|| invalid("a web identity needs AWS_ROLE_ARN"))?;
            return Ok(Source::WebIdentity {
                sts: settings.endpoint("sts")?,
                role: role.into(),
                token_file: file.into(),
            });
        }

        if let Some(name) = UNSUPPORTED.iter().find(|name| settings.property(name).is_some()) {
            let advice = "set the variables that `aws configure export-credentials --format env` prints";
            return Err(invalid(&format!("{name} in an AWS profile is not supported; {advice}")));
        }
        let given = keys.map(|name| settings.property(name));
        if given[..2] != [None, None] {
            return credential("the AWS profile", given).map(Source::Keys);
        }

        for (variable, base) in [
            ("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "http://169.254.170.2/"),
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", ""),
        ] {
            if let Some(uri) = settings.variable(variable) {
                return http_url(variable, &format!("{base}{}", uri.trim_start_matches('/')))
                    .map(Source::Container);
            }
        }

        if settings
            .variable("AWS_EC2_METADATA_DISABLED")
            .is_some_and(|value| value.eq_ignore_ascii_case("true"))
        {
            return Err(invalid(
                "there are no S3 credentials; set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            ));
        }
        let url = settings.get("ec2_metadata_service_endpoint").unwrap_or("http://169.254.169.254");
        http_url("AWS_EC2_METADATA_SERVICE_ENDPOINT", url).map(Source::Instance)
    }

    async fn fetch(self, settings: &Settings, transport: &Transport) -> io::Result<Arc<AwsCredential>> {
        let (fetched, problem) = match self {
            Source::Keys(keys) => return Ok(keys),
            Source::WebIdentity { sts, role, token_file } => (
                assume_role(&sts, &role, &token_file, settings, transport).await,
                "cannot exchange the web identity for credentials",
            ),
            Source::Container(url) => (
                ask_container(&url, settings, &transport.direct()).await,
                "cannot get the container's credentials",
            ),
            Source::Instance(url) => (
                ask_instance(&url, &transport.direct()).await,
                "AWS_ACCESS_KEY_ID is not set, and the instance metadata service gave no credentials",
            ),
        };
        // A missing token file must not look like a missing object.
        fetched.map_err(|error| io::Error::new(ErrorKind::PermissionDenied, format!("{problem}: {error}")))
    }
}

/// Checks a key id, a secret key and a session token. The first and the last must fit in a header.
fn credential(origin: &str, values: [Option<&str>; 3]) -> io::Result<Arc<AwsCredential>> {
    let [Some(key_id), Some(secret_key), token] = values.map(|value| value.map(str::to_owned)) else {
        return Err(invalid(&format!("{origin} must have both an access key id and a secret access key")));
    };
    if !token.iter().chain([&key_id]).all(|value| value.chars().all(|c| c.is_ascii_graphic())) {
        return Err(invalid(&format!(
            "the access key id or session token in {origin} has invalid characters"
        )));
    }
    Ok(Arc::new(AwsCredential { key_id, secret_key, token: token.filter(|token| !token.is_empty()) }))
}

fn from_json(text: &str) -> io::Result<Arc<AwsCredential>> {
    let json: serde_json::Value = serde_json::from_str(text).unwrap_or_default();
    credential("the response", ["AccessKeyId", "SecretAccessKey", "Token"].map(|name| json[name].as_str()))
}

async fn assume_role(
    sts: &Url,
    role: &str,
    token_file: &str,
    settings: &Settings,
    transport: &Transport,
) -> io::Result<Arc<AwsCredential>> {
    // A form is encoded like a query.
    let mut form = sts.clone();
    form.query_pairs_mut().extend_pairs([
        ("Action", "AssumeRoleWithWebIdentity"),
        ("Version", "2011-06-15"),
        ("DurationSeconds", "3600"),
        ("RoleArn", role),
        ("RoleSessionName", settings.get("role_session_name").unwrap_or("trilith")),
        ("WebIdentityToken", &read_text(token_file)?),
    ]);

    let request = Request::post(sts.as_str()).header("content-type", "application/x-www-form-urlencoded");
    let xml = transport.fetch(request, form.query().unwrap_or_default()).await?;
    credential(
        "the response",
        ["AccessKeyId", "SecretAccessKey", "SessionToken"].map(|name| element(&xml, name)),
    )
}

async fn ask_container(
    url: &Url,
    settings: &Settings,
    transport: &Transport,
) -> io::Result<Arc<AwsCredential>> {
    let mut request = Request::get(url.as_str());
    if let Some(file) = settings.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE") {
        request = request.header("authorization", read_text(file)?);
    } else if let Some(token) = settings.variable("AWS_CONTAINER_AUTHORIZATION_TOKEN") {
        request = request.header("authorization", token);
    }
    from_json(&transport.fetch(request, "").await?)
}

/// Uses version 2 of the instance metadata service.
async fn ask_instance(url: &Url, transport: &Transport) -> io::Result<Arc<AwsCredential>> {
    let url = url.as_str().trim_end_matches('/');
    let request =
        Request::put(format!("{url}/latest/api/token")).header("x-aws-ec2-metadata-token-ttl-seconds", 300);
    let token = transport.fetch(request, "").await?;
    let request = |role: &str| {
        Request::get(format!("{url}/latest/meta-data/iam/security-credentials/{role}"))
            .header("x-aws-ec2-metadata-token", &token)
    };
    let role = transport.fetch(request(""), "").await?;
    from_json(&transport.fetch(request(&role), "").await?)
}

pub(super) struct Credentials {
    variables: Values,
    transport: Transport,
    interval: Duration,
    cached: Mutex<Option<Cached>>,
}

struct Cached {
    credential: Arc<AwsCredential>,
    renew_at: Instant,
    usable_until: Instant,
}

impl Credentials {
    /// Checks that the settings select a source, without contacting it.
    pub(super) fn new(variables: Values, transport: Transport) -> io::Result<Credentials> {
        let interval = match Source::choose(&Settings::read(variables.clone())?)? {
            Source::WebIdentity { .. } => STS_RENEWAL_INTERVAL,
            _ => RENEWAL_INTERVAL,
        };
        Ok(Credentials { variables, transport, interval, cached: Mutex::default() })
    }

    /// Reads all files again, because their keys and tokens are rotated.
    async fn fetch(&self) -> io::Result<Arc<AwsCredential>> {
        let settings = Settings::read(self.variables.clone())?;
        Source::choose(&settings)?.fetch(&settings, &self.transport).await
    }

    /// The cached credentials, renewed if that is due. Old ones outlast a few failed renewals.
    async fn current(&self, now: Instant) -> io::Result<Arc<AwsCredential>> {
        let mut cached = self.cached.lock().await;
        if let Some(fresh) = cached.as_ref().filter(|cached| now < cached.renew_at) {
            return Ok(fresh.credential.clone());
        }

        let renew_at = now + self.interval;
        let renewed = match (self.fetch().await, cached.take()) {
            (Ok(credential), _) => {
                Cached { credential, renew_at, usable_until: now + self.interval * USABLE_INTERVALS }
            }
            (Err(_), Some(old)) if now < old.usable_until => Cached { renew_at, ..old },
            (Err(error), _) => return Err(error),
        };
        Ok(cached.insert(renewed).credential.clone())
    }
}

#[async_trait::async_trait]
impl CredentialProvider for Credentials {
    type Credential = AwsCredential;

    async fn get_credential(&self) -> object_store::Result<Arc<AwsCredential>> {
        let current = self.current(Instant::now()).await;
        current.map_err(|error| object_store::Error::Generic { store: "S3", source: error.into() })
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use trilith_testkit::TempDir;

    use super::*;

    #[tokio::test]
    async fn rotated_keys_are_picked_up_and_outlast_a_failed_renewal() {
        let dir = TempDir::new("rotated-keys");
        let file = dir.join("credentials");
        let rotate =
            |id| std::fs::write(&file, format!("[default]\naws_access_key_id={id}\naws_secret_access_key=s"));
        rotate("first").unwrap();
        let variables =
            [("AWS_SHARED_CREDENTIALS_FILE", file.to_str().unwrap()), ("AWS_EC2_METADATA_DISABLED", "true")];
        let variables = variables.map(|(name, value)| (name.into(), value.into())).into();
        let transport = Transport::new("", &"http://127.0.0.1".parse().unwrap(), Duration::ZERO).unwrap();
        let credentials = Credentials::new(variables, transport).unwrap();
        let start = Instant::now();
        let after = |seconds| credentials.current(start + Duration::from_secs(seconds));
        assert_eq!(after(0).await.unwrap().key_id, "first");
        rotate("second").unwrap();
        assert_eq!(after(59).await.unwrap().key_id, "first");
        assert_eq!(after(60).await.unwrap().key_id, "second");
        rotate("").unwrap();
        assert_eq!(after(240).await.unwrap().key_id, "second");
        assert_eq!(after(300).await.unwrap_err().kind(), ErrorKind::InvalidInput);
        rotate("third").unwrap();
        assert_eq!(after(300).await.unwrap().key_id, "third");
    }
}
