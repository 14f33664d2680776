//! Formats measurements for other programs: as CSV, and as an HdrHistogram log. Neither contains text from outside.

use std::io::Read;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::BufMut;
use flate2::Compression;
use flate2::read::ZlibEncoder;
use hdrhistogram::Histogram;

use crate::load::{Measurements, SECOND_PERCENTILES};

/// The magic numbers of HdrHistogram's V2 encoding.
const V2_COOKIE: u32 = 0x1c84_9313;
const V2_COMPRESSED_COOKIE: u32 = 0x1c84_9314;

/// One row for each operation and second. Latencies are empty if no request succeeded.
pub(super) fn csv(results: &[(&'static str, &Measurements)]) -> String {
    let percentiles = SECOND_PERCENTILES.map(|percentile| format!("p{percentile}_ms")).join(",");
    let mut out =
        format!("operation,second,unix_time,successes,errors,min_ms,mean_ms,{percentiles},max_ms\n");

    for (operation, measured) in results {
        for (at, second) in measured.seconds.iter().enumerate() {
            let (time, totals) = (measured.began.as_secs_f64() + at as f64, second.totals);
            out += &format!("{operation},{at},{time:.3},{},{}", totals.count, second.errors);
            for latency in [&[totals.min, totals.mean()][..], &second.percentiles, &[totals.max]].concat() {
                out.push(',');
                if totals.count > 0 {
                    out += &format!("{:.3}", latency.as_secs_f64() * 1e3);
                }
            }
            out.push('\n');
        }
    }
    out
}

/// One interval for each operation. A single operation has no tag, because readers skip tagged lines by default.
pub(super) fn histogram_log(results: &[(&'static str, &Measurements)]) -> String {
    let began = results.iter().map(|(_, measured)| measured.began).min().unwrap_or_default().as_secs_f64();
    let mut out = format!(
        "#[Histogram log format version 1.3]\n#[StartTime: {began:.3} (seconds since epoch)]\n\
         \"StartTimestamp\",\"Interval_Length\",\"Interval_Max\",\"Interval_Compressed_Histogram\"\n"
    );
    for (operation, measured) in results {
        if results.len() > 1 {
            out += &format!("Tag={operation},");
        }
        let (start, length) = (measured.began.as_secs_f64() - began, measured.elapsed.as_secs_f64());
        let max_millis = measured.totals.max.as_secs_f64() * 1e3;
        out += &format!("{start:.3},{length:.3},{max_millis:.3},{}\n", encode(&measured.latencies));
    }
    out
}

/// The library's encoder needs its `serialization` feature, which would add a second version of `nom` to the build
/// and turn on the default features of `flate2`.
fn encode(histogram: &Histogram<u64>) -> String {
    let mut counts = Vec::new();
    for bucket in histogram.iter_all() {
        // The zigzag encoding of a number that is not negative.
        prost::encoding::encode_varint(bucket.count_at_value() << 1, &mut counts);
    }

    let (mut plain, index_offset, value_ratio) = (Vec::new(), 0, 1.0);
    for field in [V2_COOKIE, counts.len() as u32, index_offset, histogram.sigfig().into()] {
        plain.put_u32(field);
    }
    plain.put_u64(histogram.low());
    plain.put_u64(histogram.high());
    plain.put_f64(value_ratio);
    plain.extend(counts);

    let mut packed = Vec::new();
    ZlibEncoder::new(&plain[..], Compression::default())
        .read_to_end(&mut packed)
        .expect("memory can be read");
    let header = [V2_COMPRESSED_COOKIE, packed.len() as u32].map(u32::to_be_bytes);
    BASE64_STANDARD.encode([header.as_flattened(), &packed].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_second_has_a_row() {
        assert_eq!(
            csv(&[("put", &Measurements::example())]),
            "operation,second,unix_time,successes,errors,min_ms,mean_ms,p50_ms,p90_ms,p99_ms,p99.9_ms,max_ms\n\
             put,0,1700000000.000,59,0,1.000,30.000,30.015,54.002,59.000,59.000,59.000\n\
             put,1,1700000001.000,0,0,,,,,,,\n\
             put,2,1700000002.000,41,2,60.000,80.000,80.019,96.010,100.000,100.000,100.000\n"
        );
    }

    #[test]
    fn histograms_have_the_v2_encoding() {
        let mut histogram = Histogram::new_with_max(5000, 3).unwrap();
        histogram.record_n(2, 100).unwrap();
        let (text, mut plain) = (encode(&histogram), Vec::new());
        assert!(text.starts_with("HISTF"));
        let packed = BASE64_STANDARD.decode(text).unwrap();
        flate2::read::ZlibDecoder::new(&packed[8..]).read_to_end(&mut plain).unwrap();
        assert_eq!(plain[..16], *b"\x1c\x84\x93\x13\0\0\x10\x01\0\0\0\0\0\0\0\x03");
        assert_eq!(plain[40..45], [0, 0, 200, 1, 0]);
    }
}
