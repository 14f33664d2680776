//! Flags for distributed tracing.

pub use trilith_net::grpc::tracing::{Options, RATE_MAX};

use super::flags::Flags;

/// Parses the flags; None if tracing is disabled. Like etcd, it then ignores errors in the other flags.
pub(super) fn read(flags: &Flags) -> Result<Option<Options>, String> {
    if !flags.bool("enable-distributed-tracing") {
        return Ok(None);
    }

    let string = |name| flags.string(name).to_owned();
    let rate = flags.int("distributed-tracing-sampling-rate");
    // etcd's message, including its spelling mistake.
    let invalid = |what| Err(format!("distributed tracing configurition is not valid: ({what})"));
    if rate < 0 {
        return invalid("tracing sampling rate must be positive".to_owned());
    }

    match u32::try_from(rate) {
        Ok(sampling_rate @ ..=RATE_MAX) => Ok(Some(Options {
            address: string("distributed-tracing-address"),
            service_name: string("distributed-tracing-service-name"),
            instance_id: string("distributed-tracing-instance-id"),
            sampling_rate,
        })),
        _ => invalid(format!("tracing sampling rate must be less than {RATE_MAX}")),
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Config, EarlyExit};
    use super::*;

    fn read(args: &[&str]) -> Result<Option<Options>, String> {
        match Config::read(args.iter().map(std::ffi::OsString::from), [], || Err("none".to_owned())) {
            Ok(config) => Ok(config.tracing),
            Err(EarlyExit::Config(error)) => Err(error),
            Err(other) => panic!("{args:?}: {other:?}"),
        }
    }

    #[test]
    fn the_sampling_rate_is_checked_only_with_tracing_enabled() {
        const ON: &str = "--enable-distributed-tracing";
        let rate = |rate: &str| format!("--distributed-tracing-sampling-rate={rate}");
        assert_eq!(read(&[&rate("-1")]), Ok(None));
        for (text, error) in [("-1", "must be positive)"), ("1000001", "must be less than 1000000)")] {
            let got = read(&[ON, &rate(text)]).unwrap_err();
            assert!(got.ends_with(error), "{got}");
        }
        let (address, service_name) = ("localhost:4317".to_owned(), "etcd".to_owned());
        let options = Options { address, service_name, instance_id: String::new(), sampling_rate: RATE_MAX };
        assert_eq!(read(&[ON, &rate("1000000")]), Ok(Some(options)));
    }
}
