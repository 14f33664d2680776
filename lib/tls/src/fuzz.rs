//! Fuzzes the parsers and the chain verification with damaged files and certificates. No input may cause a panic or
//! unbounded memory use, and a certificate whose signed content changed must not be accepted.
//!
//! The crate `trilith-testkit` explains how to run these tests for longer.

use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CidrSubnet, DnType, GeneralSubtree, IsCa, KeyPair,
    NameConstraints, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, UnixTime};
use trilith_testkit::Rng;
use x509_parser::prelude::GeneralName;

use crate::certificate::parse;
use crate::chain::{self, Purpose};
use crate::files::Authorities;
use crate::ignored::Usage;
use crate::{CertificateInfo, names, pem};

const MEMORY_BYTES: u64 = 256 << 20;
/// The size of the pieces that a mutation removes, copies or overwrites, in bytes.
const MUTATION_BYTES: usize = 32;

fn as_pem(label: &str, der: &[u8]) -> String {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der))
}

/// Puts a damaged block between two intact ones.
#[test]
fn a_damaged_block_does_not_affect_its_neighbours() {
    trilith_testkit::fuzz("pem", 24_000, MEMORY_BYTES, |rng| {
        let len = 1 + rng.below(300);
        let (first, last) = (rng.bytes(len), rng.bytes(1 + len / 2));
        let label = rng.pick(&["CERTIFICATE", "X509 CRL", "EC PRIVATE KEY", ""]);
        let mut changed = as_pem(label, &rng.bytes(len)).into_bytes();
        trilith_testkit::mutate(&mut changed, MUTATION_BYTES, rng);
        // A comment that the mutation has begun would comment the last block out.
        if String::from_utf8_lossy(&changed).rsplit(['\r', '\n']).next().is_some_and(pem::is_comment) {
            changed.push(b'\n');
        }
        let file = [as_pem("FIRST", &first).as_bytes(), &changed, as_pem("LAST", &last).as_bytes()].concat();

        let (blocks, damage) = pem::intact_blocks(&file);
        assert_eq!((blocks[0].label.as_str(), &blocks[0].der), ("FIRST", &first));
        let end = blocks.last().unwrap();
        assert_eq!((end.label.as_str(), &end.der), ("LAST", &last));
        assert_eq!(pem::blocks(&file).is_err(), damage.is_some());

        let mut usage = Usage::default();
        usage.mark_used(&first);
        assert!(usage.describe_ignored(&file).is_some(), "the last block is not used");

        // Every block that is still found in the damaged text survives another round trip.
        for block in pem::intact_blocks(&changed).0.into_iter().filter(|block| !block.label.is_empty()) {
            let again = pem::blocks(as_pem(&block.label, &block.der).as_bytes()).unwrap();
            assert_eq!(again[0].der, block.der);
        }
    });
}

/// A certificate, the intermediate that signed it, and the trusted root.
struct Chain([CertificateDer<'static>; 3]);

impl Chain {
    fn new() -> Chain {
        let params = |name: &str, names: &[&str]| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let mut params = CertificateParams::new(names).unwrap();
            params.distinguished_name.push(DnType::CommonName, name);
            (params.not_before, params.not_after) = (date_time_ymd(2000, 1, 1), date_time_ymd(2100, 1, 1));
            params
        };
        let authority = |name: &str| {
            let mut params = params(name, &[]);
            params.is_ca = IsCa::Ca(BasicConstraints::Constrained(3));
            params.name_constraints = Some(NameConstraints {
                permitted_subtrees: vec![
                    GeneralSubtree::DnsName("example".to_owned()),
                    GeneralSubtree::IpAddress(CidrSubnet::V4([10, 0, 0, 0], [255, 0, 0, 0])),
                ],
                excluded_subtrees: vec![GeneralSubtree::Rfc822Name("example".to_owned())],
            });
            params
        };
        let root = CertifiedIssuer::self_signed(authority("root"), KeyPair::generate().unwrap()).unwrap();
        let below =
            CertifiedIssuer::signed_by(authority("below"), KeyPair::generate().unwrap(), &root).unwrap();
        let own = params("own", &["a.example", "*.b.example", "10.0.0.1"]);
        let own = own.signed_by(&KeyPair::generate().unwrap(), &below).unwrap();
        Chain([own.der().clone(), below.der().clone(), root.der().clone()])
    }

    fn check(&self) -> bool {
        let [own, below, root] = &self.0;
        let now = UnixTime::since_unix_epoch(Duration::from_secs(1_800_000_000));
        let authorities = Authorities::new([root.clone()].into_iter());
        let others = [root.clone(), below.clone(), own.clone()];
        chain::check(own, &others, &authorities, Purpose::Client, now).is_ok()
    }
}

#[test]
fn changed_signed_content_is_refused() {
    let intact = Chain::new();
    assert!(intact.check());
    let content =
        |der: &CertificateDer<'_>| parse(der).map(|parsed| parsed.tbs_certificate.as_ref().to_vec());
    let contents = intact.0.each_ref().map(|der| content(der).unwrap());
    trilith_testkit::fuzz("chain", 7000, MEMORY_BYTES, |rng| {
        let mut changed = Chain(intact.0.clone());
        let which = rng.below(3);
        let mut der = changed.0[which].to_vec();
        match rng.one_in(3) {
            true => trilith_testkit::mutate(&mut der, MUTATION_BYTES, rng),
            // Larger changes rarely get past the parser.
            false => {
                let (at, any) = (rng.below(der.len()), rng.next() as u8);
                der[at] = rng.pick(&[der[at] ^ 1, der[at].wrapping_add(1), 0, 0x80, 0xff, any]);
            }
        }
        changed.0[which] = der.into();
        // The root is trusted as it is: its own signature is not checked.
        if changed.check() && which < 2 {
            assert_eq!(content(&changed.0[which]).unwrap(), contents[which]);
        }
        if let Ok(facts) = CertificateInfo::parse(&changed.0[0]) {
            facts.is_valid_for("c.b.example");
        }
    });
}

fn domain(rng: &mut Rng) -> String {
    let labels = (0..1 + rng.below(4)).map(|_| rng.pick(&["a", "b", "A", "ab", "example", "*"]));
    labels.collect::<Vec<_>>().join(".")
}

/// The labels of a domain name, from the top-level domain down.
fn labels(name: &str) -> Vec<String> {
    name.rsplit('.').map(str::to_ascii_lowercase).collect()
}

#[test]
fn name_constraints_match_a_simple_model() {
    trilith_testkit::fuzz("names", 30_000, MEMORY_BYTES, |rng| {
        let (rule, name) = (domain(rng), domain(rng));
        let (own, below) = (labels(&rule), labels(&name));
        let is_below = below.len() > own.len() && below.starts_with(&own);
        let covers = |rule: &str, name: &str| {
            names::covers(&GeneralName::DNSName(rule), &GeneralName::DNSName(name), false)
        };
        assert_eq!(covers(&rule, &name), is_below || below == own, "{rule} {name}");
        assert_eq!(covers(&format!(".{rule}"), &name), is_below, ".{rule} {name}");

        let (base, address) = (rng.next() as u32 & 0x0f00_00ff, rng.next() as u32 & 0x0f00_00ff);
        let mask = u32::MAX.checked_shl(rng.below(33) as u32).unwrap_or(0);
        let rule = [base.to_be_bytes(), mask.to_be_bytes()].concat();
        let bytes = address.to_be_bytes();
        let covered = names::covers(&GeneralName::IPAddress(&rule), &GeneralName::IPAddress(&bytes), false);
        assert_eq!(covered, base & mask == address & mask, "{base:x}/{mask:x} {address:x}");

        let mut text = format!("spiffe://me@{name}:80/x").into_bytes();
        trilith_testkit::mutate(&mut text, 4, rng);
        let text = String::from_utf8_lossy(&text);
        for kind in [GeneralName::DNSName, GeneralName::RFC822Name, GeneralName::URI] {
            names::is_comparable(&kind(&text));
            names::covers(&kind(&text), &kind(&name), true);
            names::covers(&kind(&name), &kind(&text), true);
        }
    });
}
