//! Tests of precedence and of the forms that files take. Nothing here opens a connection; the sources that need a
//! service are tested from the command line, in `integration/cli/credentials.rs`.

use std::fs;

use nexus_errors::{CodedResult, ErrorCode, OrCode};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as S3};
use object_store::azure::AzureConfigKey as Azure;
use object_store::gcp::GoogleConfigKey as Google;

use super::super::connect::CloudOptions;
use super::super::credentials_file::CredentialsFile;
use super::*;

const KEYS: &str = "[default]\naws_access_key_id = file-key\naws_secret_access_key = hush\n";

/// A home directory, variables and flags.
struct Setup {
    home: tempfile::TempDir,
    variables: Vec<(String, String)>,
    options: CloudOptions,
}

impl Setup {
    fn new() -> Setup {
        #[expect(deprecated, reason = "Cargo.toml says why TLS stays on ring")]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let setup = Setup { home: tempfile::tempdir().unwrap(), variables: Vec::new(), options: Default::default() };
        fs::create_dir(setup.home.path().join(".aws")).unwrap();
        setup.set("AWS_EC2_METADATA_DISABLED", "true")
    }

    fn set(mut self, name: &str, value: &str) -> Setup {
        self.variables.push((name.into(), value.into()));
        self
    }

    fn shared(self, name: &str, content: impl AsRef<[u8]>) -> Setup {
        fs::write(self.home.path().join(".aws").join(name), content).unwrap();
        self
    }

    fn own(mut self, profile: Option<&str>, content: impl AsRef<[u8]>) -> Setup {
        let file = self.home.path().join("own");
        fs::write(&file, content).unwrap();
        self.options.credentials = Some(CredentialsFile { file, profile: profile.map(Into::into) });
        self
    }

    fn environment(&self) -> Environment {
        Environment::new(self.variables.iter().cloned(), Some(self.home.path().into()))
    }

    fn builder(&self) -> CodedResult<AmazonS3Builder> {
        s3("bucket", &self.options, &self.environment()).map(|(builder, _)| builder)
    }

    fn get(&self, key: S3) -> String {
        self.builder().unwrap().get_config_value(&key).unwrap_or_default()
    }

    /// The key id, the secret and the token.
    fn keys(&self) -> CodedResult<String> {
        let store = self.builder()?.build().unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let keys = runtime.block_on(store.credentials().get_credential()).or_code(ErrorCode::Unavailable)?;
        Ok(format!("{} {} {}", keys.key_id, keys.secret_key, keys.token.as_deref().unwrap_or("-")))
    }

    #[track_caller]
    fn fails_with(&self, part: &str) {
        let error = self.keys().unwrap_err().to_string();
        assert!(error.contains(part) && !error.contains("hush"), "{error}");
    }
}

#[test]
fn keys_come_from_the_own_file_then_the_environment_then_the_profile() {
    let setup = Setup::new();
    setup.fails_with("no credentials were found");
    let process = r#"credential_process = true ; echo '{"AccessKeyId": "run #1", "SecretAccessKey": "100%3B"}'"#;
    let setup = setup.shared("config", format!("[default]\n{process}\n"));
    assert_eq!(setup.keys().unwrap(), "run #1 100%3B -");
    let setup = setup.shared("credentials", format!("{KEYS}[my work]\naws_access_key_id=w\naws_secret_access_key=x\n"));
    assert_eq!(setup.keys().unwrap(), "file-key hush -");
    let setup = setup.set("AWS_ACCESS_KEY_ID", "").set("AWS_SESSION_TOKEN", " ").set("AWS_PROFILE", "");
    assert_eq!(setup.keys().unwrap(), "file-key hush -");
    let setup = setup.set("AWS_PROFILE", "my work");
    assert_eq!(setup.keys().unwrap(), "w x -");
    let setup = setup.set("AWS_ACCESS_KEY_ID", "env\r\n").set("AWS_SECRET_ACCESS_KEY", " s").set("AWS_TOKEN", "t");
    assert_eq!(setup.keys().unwrap(), "env s t");
    assert_eq!(setup.own(None, KEYS).keys().unwrap(), "file-key hush -");
}

#[test]
fn a_file_is_read_however_it_was_saved() {
    let utf16: Vec<u8> = format!("\u{feff}{KEYS}").encode_utf16().flat_map(u16::to_le_bytes).collect();
    let with_stray_byte = [utf16.strip_suffix(b"\n\0").unwrap_or(&utf16), b"\n"].concat();
    let forms = [
        KEYS.replace('\n', "\r\n"),
        KEYS.replace('\n', "\r"),
        format!("\u{feff}{KEYS}"),
        KEYS.replace("aws_access_key_id", "AWS_ACCESS_KEY_ID"),
        KEYS.replace("aws_", "  aws_"),
        KEYS.replace("aws_secret", "\taws_secret"),
        KEYS.replace(" = ", ": "),
        KEYS.replace(' ', "\u{a0}").replace('\n', "\u{200b} \n"),
        KEYS.replace("hush", "\"hush\" # rotated in May"),
        KEYS.replace("[default]", "[ profile default ] ; mine"),
        format!("My keys\n{KEYS}  # aws_session_token = old\naws_session_token =\nstray line"),
    ];
    for form in forms.iter().map(String::as_bytes).chain([&*utf16, &*with_stray_byte]) {
        assert_eq!(Setup::new().own(None, form).keys().unwrap(), "file-key hush -", "{}", form.escape_ascii());
    }
}

#[test]
fn the_region_comes_from_the_flag_then_the_own_file_then_the_environment_then_the_profile() {
    let setup = Setup::new().set("AWS_ACCESS_KEY_ID", "a").set("AWS_SECRET_ACCESS_KEY", "b").set("AWS_REGION", "");
    assert_eq!(setup.get(S3::Region), "us-east-1");
    let setup = setup.shared("config", "[default]\nregion = profile\n");
    assert_eq!(setup.get(S3::Region), "profile");
    let setup = setup.shared("credentials", KEYS).set("AWS_ACCESS_KEY_ID", "").set("AWS_DEFAULT_REGION", "default");
    assert_eq!(setup.get(S3::Region), "default");
    let setup = setup.set("AWS_REGION", "variable");
    assert_eq!(setup.get(S3::Region), "variable");
    let mut setup = setup.own(None, format!("{KEYS}region = own"));
    assert_eq!(setup.get(S3::Region), "own");
    setup.options.region = Some("flag".into());
    assert_eq!(setup.get(S3::Region), "flag");
}

#[test]
fn the_endpoint_comes_from_the_most_specific_setting() {
    let profile = "[default]\nendpoint_url = HTTP://profile.test/\n";
    let setup = Setup::new().shared("config", profile).set("AWS_ENDPOINT_URL", "");
    assert_eq!(setup.get(S3::Endpoint), "http://profile.test");
    let services = "services = mine\n[services mine]\nsts =\n  endpoint_url = http://sts.test\n\
                    s3 =\n  endpoint_url = http://service.test # ours\n";
    let setup = setup.shared("config", format!("{profile}{services}"));
    assert_eq!(setup.get(S3::Endpoint), "http://service.test");
    let mut setup = setup;
    for name in ["AWS_ENDPOINT", "AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3"] {
        let url = format!("http://{}.test", name.len());
        setup = setup.set(name, &url);
        assert_eq!(setup.get(S3::Endpoint), url);
    }
    let setup = setup.own(None, format!("{KEYS}endpoint_url = http://own.test"));
    assert_eq!(setup.get(S3::Endpoint), "http://own.test");
    let mut setup = setup.set("AWS_IGNORE_CONFIGURED_ENDPOINT_URLS", "true");
    assert_eq!((setup.get(S3::Endpoint), setup.get(S3::S3Endpoint)), (String::new(), String::new()));
    setup.options.endpoint = Some("http://flag.test".into());
    assert_eq!(setup.get(S3::Endpoint), "http://flag.test");
}

#[test]
fn the_addressing_style_decides_where_the_bucket_goes() {
    let address = |settings: &str| {
        let setup = Setup::new().shared("config", format!("[default]\n{settings}"));
        format!("{} {}", setup.get(S3::Endpoint), setup.get(S3::VirtualHostedStyleRequest))
    };
    let style = "s3 =\n    addressing_style = virtual\n";
    assert_eq!(address("endpoint_url = https://s3.test"), "https://s3.test false");
    assert_eq!(address(&format!("{style}endpoint_url = https://s3.test:9")), "https://bucket.s3.test:9 true");
    assert_eq!(address(&format!("{style}endpoint_url = http://127.0.0.1:9")), "http://127.0.0.1:9 false");
    assert_eq!(address(style), " true");
    assert_eq!(address("region = cn-north-1"), "https://s3.cn-north-1.amazonaws.com.cn false");
    assert_eq!(address("use_fips_endpoint = true"), "https://bucket.s3-fips.us-east-1.amazonaws.com true");
    assert_eq!(address("use_dualstack_endpoint = true"), "https://s3.dualstack.us-east-1.amazonaws.com false");
    let setup = Setup::new().set("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true").set("AWS_ENDPOINT", "https://bucket.test");
    assert_eq!(
        [S3::Endpoint, S3::VirtualHostedStyleRequest].map(|key| setup.get(key)),
        ["https://bucket.test", "true"]
    );
}

#[test]
fn a_credentials_file_keeps_the_endpoint_and_the_encryption_settings() {
    let kept = [
        ("AWS_ENDPOINT_URL", "https://s3.test"),
        ("AWS_SERVER_SIDE_ENCRYPTION", "aws:kms"),
        ("AWS_SSE_KMS_KEY_ID", "alias/key"),
        ("AWS_SSE_BUCKET_KEY_ENABLED", "true"),
        ("AWS_SSE_CUSTOMER_KEY_BASE64", "a2V5"),
        ("AWS_CHECKSUM_ALGORITHM", "sha256"),
        ("AWS_DISABLE_BULK_DELETE", "true"),
        ("AWS_UNSIGNED_PAYLOAD", "true"),
    ];
    let setup = kept.iter().fold(Setup::new(), |setup, (name, value)| setup.set(name, value));
    let setup = setup.set("AWS_SKIP_SIGNATURE", "true");
    assert_eq!(setup.get(S3::SkipSignature), "true");
    let setup = setup.own(None, KEYS);
    for (name, value) in kept {
        assert_eq!(setup.get(name.to_ascii_lowercase().parse().unwrap()), value, "{name}");
    }
    assert_eq!(setup.get(S3::SkipSignature), "false");

    let config = "[default]\nendpoint_url = https://default.test\n[profile work]\nendpoint_url = https://work.test\n";
    let setup = Setup::new().shared("config", config).own(None, KEYS);
    assert_eq!(setup.get(S3::Endpoint), "https://default.test");
    assert_eq!(setup.own(Some("work"), KEYS.replace("default", "work")).get(S3::Endpoint), "https://work.test");
}

#[test]
fn mistakes_are_named_without_repeating_a_secret() {
    let config = |text: &str| Setup::new().shared("config", format!("[default]\n{text}"));
    config("aws_access_key_id = hush").fails_with("add aws_secret_access_key");
    config("role_arn = a").fails_with("needs either source_profile or credential_source");
    config("role_arn = a\nsource_profile = default").fails_with("loop");
    config("role_arn = a\nsource_profile = gone").fails_with("source_profile = gone");
    config("role_arn = a\nsource_profile = default\nmfa_serial = m").fails_with("MFA");
    config("sso_account_id = 1\nsso_session = gone").fails_with("add sso_start_url");
    config("endpoint_url = https://user:hush@s3.test").fails_with("invalid endpoint_url");
    config("region = eu west").fails_with("invalid region");
    config("ca_bundle = ~/missing.pem").fails_with("missing.pem: No such file");
    config("ca_bundle = ~/.aws/config").fails_with("expected certificates in PEM format");
    Setup::new().set("AWS_PROFILE", "gone").fails_with("AWS_PROFILE is \"gone\"");
    Setup::new().set("AWS_ENDPOINT_URL", "s3.test:9000").fails_with("invalid AWS_ENDPOINT_URL");
    let setup = Setup::new().set("AWS_ACCESS_KEY_ID", "hush\nhush");
    setup.fails_with("AWS_SECRET_ACCESS_KEY is not");
    setup.set("AWS_SECRET_ACCESS_KEY", "hush").fails_with("has a line break");
    Setup::new().shared("credentials", KEYS).own(Some("other"), KEYS).fails_with("under [other]");
}

#[test]
fn a_file_for_google_replaces_only_the_credentials() {
    let setup = Setup::new().set("GOOGLE_BASE_URL", "https://gcs.test").set("GOOGLE_BEARER_TOKEN", "token");
    let get = |setup: &Setup, key| google(&setup.options, &setup.environment()).unwrap().0.get_config_value(&key);
    assert_eq!(get(&setup, Google::BearerToken).unwrap(), "token");
    let setup = setup.own(None, "\u{feff}{}");
    assert_eq!(get(&setup, Google::BaseUrl).unwrap(), "https://gcs.test");
    assert_eq!(get(&setup, Google::ServiceAccountKey).unwrap(), "{}");
    assert_eq!(get(&setup, Google::BearerToken), None);
}

#[test]
fn a_file_for_azure_replaces_only_the_credentials() {
    let setup = Setup::new().set("AZURE_STORAGE_ACCOUNT_NAME", "mine").set("AZURE_STORAGE_SAS_TOKEN", "sas");
    let setup = setup.set("AZURE_STORAGE_ENDPOINT", "https://mine.test").set("AZURE_STORAGE_ENCRYPTION_KEY", "a2V5");
    let get = |setup: &Setup, key| azure(&setup.options, &setup.environment()).unwrap().0.get_config_value(&key);
    let setup = setup.own(None, "\u{feff}# keys\r\nexport AZURE_STORAGE_ACCOUNT_KEY = \"b==\"\r\n");
    assert_eq!(get(&setup, Azure::AccessKey).unwrap(), "b==");
    assert_eq!(get(&setup, Azure::Endpoint).unwrap(), "https://mine.test");
    assert_eq!(get(&setup, Azure::EncryptionKey).unwrap(), "a2V5");
    assert_eq!(get(&setup, Azure::SasKey), None);
    let setup = setup.own(None, "AZURE_STORAGE_ACCOUNT_NAME=theirs");
    assert_eq!(get(&setup, Azure::Endpoint), None);
    let setup = setup.own(None, "\nhush==");
    let error = azure(&setup.options, &setup.environment()).err().unwrap().to_string();
    assert!(error.contains("line 2") && !error.contains("hush"), "{error}");
}
