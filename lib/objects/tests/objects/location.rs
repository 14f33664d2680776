//! Parsing the URL of a target.

use trilith_objects::{Location, UrlError};

#[test]
fn urls_name_a_folder_or_a_bucket() {
    let folder = |path: &str| Ok(Location::Folder(path.into()));
    let s3 = |prefix: &str| Ok(Location::S3 { bucket: "my.bucket".into(), prefix: prefix.into() });
    for (url, expected) in [
        ("/var/a%20b?", folder("/var/a%20b?")),
        ("backup-10:30", folder("backup-10:30")),
        ("./s3:/x", folder("./s3:/x")),
        ("file:///var/a%20b", folder("/var/a b")),
        ("FILE://localhost/var", folder("/var")),
        ("s3://my.bucket", s3("")),
        ("S3://my.bucket/", s3("")),
        ("s3://my.bucket/a b/c@d/", s3("a b/c@d")),
        ("", Err(UrlError::Scheme)),
        ("s3:/bucket", Err(UrlError::Scheme)),
        ("https://key:secret@host/bucket", Err(UrlError::Scheme)),
        ("file://var/backups", Err(UrlError::File)),
        ("file:backups", Err(UrlError::File)),
        ("file://", Err(UrlError::File)),
        ("s3://", Err(UrlError::Bucket)),
        ("s3://host:9000/bucket", Err(UrlError::Bucket)),
        ("s3://key:sec/ret@bucket", Err(UrlError::Credentials)),
        ("s3://bucket?token=secret", Err(UrlError::Options)),
        ("s3://bucket/a/../b", Err(UrlError::Prefix)),
        ("s3://bucket/a\nb", Err(UrlError::Prefix)),
    ] {
        assert_eq!(url.parse(), expected, "{url}");
    }
}
