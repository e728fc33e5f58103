//! Credentials for S3 that a service issues, from the command line. One loopback server plays S3, STS, IAM Identity
//! Center, the container agent and the instance metadata service.

use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::process::Command;
use std::sync::Arc;

use parking_lot::Mutex;

use nexus_harness::tool::wait_until;

use super::sandbox::{Ended, PROGRAM, Sandbox, TIMEOUT};

const FUTURE: &str = "2999-01-01T00:00:00Z";
/// Part of every secret in these tests.
const SECRET: &str = "hush";
const BASE_KEYS: &str = "aws_access_key_id = base\naws_secret_access_key = hush-base\n";

/// A sandbox, and a server that records each request as text.
struct Cloud {
    sandbox: Sandbox,
    url: String,
    requests: Arc<Mutex<Vec<String>>>,
}

impl Cloud {
    fn with_config(config: &str) -> Cloud {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let cloud = Cloud { sandbox: Sandbox::new(), url, requests: Arc::default() };
        cloud.write(".aws/config", &config.replace("$URL", &cloud.url));
        let requests = cloud.requests.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // A client may hang up at any time.
                let _ = serve(&stream, &requests);
            }
        });
        cloud
    }

    fn write(&self, name: &str, content: &str) {
        let path = self.sandbox.at(name);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, content).unwrap();
    }

    /// The program, with every service's address set to the server's.
    fn command(&self, variables: &[(&str, &str)]) -> Command {
        let mut command = self.sandbox.command(PROGRAM);
        command.env_clear().env("HOME", self.sandbox.path()).env("PATH", std::env::var_os("PATH").unwrap());
        command.env("AWS_ENDPOINT_URL", &self.url).env("AWS_METADATA_ENDPOINT", &self.url);
        // A request that misses its configured endpoint must not leave this machine.
        command.env("HTTPS_PROXY", &self.url);
        command.envs(variables.iter().map(|(name, value)| (name, value.replace("$URL", &self.url))));
        command
    }

    /// Runs `store test`, which ends when the server refuses its first write.
    fn probe(&self, variables: &[(&str, &str)], flags: &[&str]) -> Ended {
        self.requests.lock().clear();
        let mut command = self.command(variables);
        let ended = Ended::of(command.args(["store", "test", "s3://bucket/p"]).args(flags).output().unwrap());
        assert!(!format!("{ended:?}").contains(SECRET), "{ended:?}");
        ended
    }

    fn has_request(&self, parts: &[&str]) -> bool {
        self.requests.lock().iter().any(|request| parts.iter().all(|part| request.contains(part)))
    }

    #[track_caller]
    fn expect(&self, parts: &[&str]) {
        assert!(self.has_request(parts), "no request with {parts:?} in {:#?}", self.requests.lock());
    }

    #[track_caller]
    fn expect_signed_by(&self, key: &str) {
        self.expect(&["GET /bucket", &format!("Credential={key}/"), &format!("x-amz-security-token: hush-{key}")]);
    }

    #[track_caller]
    fn expect_failure(&self, variables: &[(&str, &str)], parts: &[&str]) {
        let ended = self.probe(variables, &[]);
        let output = format!("{}{}", ended.out, ended.err);
        assert!(ended.status == 1 && parts.iter().all(|part| output.contains(part)), "{ended:?}");
        assert!(!output.contains(['<', '{']) && !self.has_request(&["/bucket"]), "{ended:?}");
    }
}

fn serve(mut stream: &TcpStream, requests: &Mutex<Vec<String>>) -> std::io::Result<()> {
    let (mut reader, mut request) = (BufReader::new(stream), String::new());
    while !request.ends_with("\r\n\r\n") && reader.read_line(&mut request)? > 0 {}
    let length = after(&request, "content-length: ").parse().unwrap_or(0);
    let mut body = Vec::new();
    reader.take(length).read_to_end(&mut body)?;
    request.push_str(&String::from_utf8_lossy(&body));
    let issued_before = requests.lock().iter().filter(|request| request.contains("Action=")).count();
    let (status, body) = reply(&request, issued_before);
    requests.lock().push(request);
    write!(stream, "HTTP/1.1 {status} X\r\nconnection: close\r\ncontent-length: {}\r\n\r\n{body}", body.len())
}

/// The word that follows `mark`.
fn after<'a>(text: &'a str, mark: &str) -> &'a str {
    text.split_once(mark).and_then(|(_, rest)| rest.split(['&', ' ', '\r']).next()).unwrap_or_default()
}

fn reply(request: &str, issued_before: usize) -> (u16, String) {
    let json = |key: &str| {
        let keys = format!(r#""AccessKeyId":"{key}","SecretAccessKey":"hush","Token":"hush-{key}""#);
        (200, format!(r#"{{"Code":"Success",{keys},"Expiration":"{FUTURE}"}}"#))
    };
    let (method, path) = (request.split(' ').next().unwrap_or_default(), after(request, " "));
    match (method, path.split('?').next().unwrap_or_default()) {
        ("POST", "/" | "/sts/") => sts(request, issued_before),
        ("POST", "/token") => (200, r#"{"accessToken":"hush-refreshed","expiresIn":3600}"#.into()),
        ("GET", "/federation/credentials") => {
            let keys = r#""accessKeyId":"sso","secretAccessKey":"hush","sessionToken":"hush-sso""#;
            (200, format!(r#"{{"roleCredentials":{{{keys},"expiration":32000000000000}}}}"#))
        }
        ("GET", "/container") => json("container"),
        ("PUT", "/latest/api/token") => (200, "session".into()),
        ("GET", "/latest/meta-data/iam/security-credentials/") => (200, "role".into()),
        ("GET", path) if path.ends_with("/latest/meta-data/iam/security-credentials/role") => json("instance"),
        ("GET", "/v1/latest/meta-data/iam/security-credentials/") => (200, "role".into()),
        ("GET", "/bucket") => (200, "<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>".into()),
        ("HEAD", _) => (404, String::new()),
        _ => (403, "<Error><Code>AccessDenied</Code></Error>".into()),
    }
}

/// Issues keys that are named after the role. Those of the role `brief` are numbered, and already due for renewal.
fn sts(request: &str, issued_before: usize) -> (u16, String) {
    let (key, expiry) = match after(request, "%2F") {
        "denied" => {
            let echo = after(request, "WebIdentityToken=");
            let error = format!("<Code>AccessDenied</Code><Message>not for you {echo}</Message>");
            return (403, format!("<ErrorResponse><Error>{error}</Error></ErrorResponse>"));
        }
        "brief" => (format!("brief-{issued_before}"), "2001-01-01T00:00:00Z"),
        role => (role.to_owned(), FUTURE),
    };
    let action = after(request, "Action=");
    let keys = format!(
        "<Credentials><AccessKeyId>{key}</AccessKeyId><SecretAccessKey>hush</SecretAccessKey>\
         <SessionToken>hush-{key}</SessionToken><Expiration>{expiry}</Expiration></Credentials>"
    );
    (200, format!("<{action}Response><{action}Result>{keys}</{action}Result></{action}Response>"))
}

fn role(name: &str) -> String {
    format!("role_arn = arn:aws:iam::1:role/{name}\n")
}

#[test]
#[ignore = "needs root"]
fn roles_are_assumed_one_after_the_other() {
    let cloud = Cloud::with_config(&format!(
        "[profile work]\n{}source_profile = middle\nexternal_id = outside\nrole_session_name = mine\n\
         duration_seconds = 900\nregion = eu-west-1\n\
         [profile middle]\n{}source_profile = middle\n{BASE_KEYS}\
         [profile two]\n{}source_profile = one\n[profile one]\n{}source_profile = middle\n",
        role("direct"),
        role("unused"),
        role("second"),
        role("first")
    ));
    cloud.probe(&[("AWS_PROFILE", "two"), ("AWS_ENDPOINT_URL_STS", "")], &[]);
    cloud.expect(&["Credential=base/", "Action=AssumeRole&", "%2Ffirst"]);
    cloud.expect(&["Credential=first/", "x-amz-security-token: hush-first", "%2Fsecond"]);
    cloud.expect_signed_by("second");

    let variables = [("AWS_ENDPOINT_URL_STS", "$URL/sts"), ("AWS_SERVER_SIDE_ENCRYPTION", "AES256")];
    cloud.probe(&variables, &["--credentials-file", ".aws/config", "--profile", "work"]);
    cloud.expect(&["POST /sts/", "/eu-west-1/sts/", "ExternalId=outside", "Name=mine", "DurationSeconds=900"]);
    cloud.expect_signed_by("direct");
    cloud.expect(&["PUT /bucket/p/", "/eu-west-1/s3/", "x-amz-server-side-encryption: AES256"]);
}

#[test]
#[ignore = "needs root"]
fn a_web_identity_token_is_exchanged_for_keys() {
    let cloud = Cloud::with_config(&format!("[default]\n{}web_identity_token_file = ~/token\n", role("profile")));
    cloud.write("token", "hush-token");
    cloud.probe(&[], &[]);
    cloud.expect_signed_by("profile");
    let variables = [("AWS_ROLE_ARN", "arn:aws:iam::1:role/pod"), ("AWS_WEB_IDENTITY_TOKEN_FILE", "token")];
    cloud.probe(&[variables[0], variables[1], ("AWS_ROLE_SESSION_NAME", "mine"), ("AWS_CONFIG_FILE", "none")], &[]);
    cloud.expect(&["Action=AssumeRoleWithWebIdentity", "RoleSessionName=mine", "WebIdentityToken=hush-token"]);
    cloud.expect_signed_by("pod");
    cloud.expect_failure(&[("AWS_ROLE_ARN", "arn:aws:iam::1:role/denied")], &["AccessDenied: not for you"]);
}

#[test]
#[ignore = "needs root"]
fn a_refused_role_is_reported_and_no_other_source_is_tried() {
    let cloud = Cloud::with_config(&format!("[default]\n{}source_profile = default\n{BASE_KEYS}", role("denied")));
    cloud.expect_failure(&[], &["cannot assume the role arn:aws:iam::1:role/denied: AccessDenied: not for you"]);
    assert!(!cloud.has_request(&["/latest/"]));
}

#[test]
#[ignore = "needs root"]
fn single_sign_on_uses_and_refreshes_the_cached_token() {
    let account = "sso_account_id = 42\nsso_role_name = Reader\n";
    let portal = "sso_start_url = https://portal.test/start\nsso_region = eu-west-1\n";
    let cloud = Cloud::with_config(&format!(
        "[default]\nsso_session = work\n{account}[sso-session work]\n{portal}[profile legacy]\n{account}{portal}"
    ));
    cloud.expect_failure(&[], &["run `aws sso login --profile default`"]);

    // The files are named by the SHA-1 of the session's name, or of the start URL.
    let session = ".aws/sso/cache/e274eeff768c6396088ec6eb091f4bf4d47ab1e0.json";
    let legacy = ".aws/sso/cache/b741460c3524ff970fd9361d726758c855c75204.json";
    cloud.write(legacy, &format!(r#"{{"accessToken":"hush-legacy","expiresAt":"{FUTURE}"}}"#));
    cloud.probe(&[("AWS_PROFILE", "legacy")], &[]);
    cloud.expect(&["account_id=42", "role_name=Reader", "x-amz-sso_bearer_token: hush-legacy"]);
    cloud.expect_signed_by("sso");

    let expired = r#""accessToken":"hush-old","expiresAt":"2001-01-01T00:00:00Z""#;
    cloud.write(session, &format!("{{{expired}}}"));
    cloud.expect_failure(&[], &["expired", "aws sso login"]);
    let client = format!(r#""clientId":"id","clientSecret":"hush","registrationExpiresAt":"{FUTURE}""#);
    cloud.write(session, &format!(r#"{{{expired},{client},"refreshToken":"hush-refresh"}}"#));
    cloud.probe(&[], &[]);
    cloud.expect(&["POST /token", "hush-refresh"]);
    cloud.expect(&["x-amz-sso_bearer_token: hush-refreshed"]);
    cloud.expect_signed_by("sso");
}

#[test]
#[ignore = "needs root"]
fn a_container_gets_its_keys_from_the_agent() {
    let cloud = Cloud::with_config("[default]\nregion = eu-west-1\n");
    let agent = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "$URL/container");
    cloud.probe(&[agent, ("AWS_CONTAINER_AUTHORIZATION_TOKEN", "hush-agent")], &[]);
    cloud.expect(&["GET /container", "authorization: hush-agent"]);
    cloud.expect_signed_by("container");
    let from_file = [agent, ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "token")];
    cloud.write("token", "hush-file");
    cloud.probe(&from_file, &[]);
    cloud.expect(&["GET /container", "authorization: hush-file"]);
    cloud.write("token", "hush\nhush");
    cloud.expect_failure(&from_file, &["AWS_CONTAINER_*"]);
}

#[test]
#[ignore = "needs root"]
fn an_instance_gets_its_keys_from_the_metadata_service_unless_that_is_disabled() {
    let cloud = Cloud::with_config(&format!("[profile r]\n{}credential_source = Ec2InstanceMetadata\n", role("next")));
    cloud.probe(&[], &[]);
    cloud.expect_signed_by("instance");
    cloud.probe(&[("AWS_EC2_METADATA_SERVICE_ENDPOINT", "$URL/v1/"), ("AWS_IMDSV1_FALLBACK", "true")], &[]);
    cloud.expect(&["GET /v1/latest/"]);
    cloud.expect_signed_by("instance");
    cloud.probe(&[("AWS_PROFILE", "r")], &[]);
    cloud.expect(&["Credential=instance/", "%2Fnext"]);
    cloud.expect_failure(&[("AWS_EC2_METADATA_DISABLED", "true")], &["no credentials were found"]);
    assert_eq!(*cloud.requests.lock(), [""; 0]);
}

#[test]
#[ignore = "needs root"]
fn endpoints_in_the_profile_reach_single_sign_on_and_s3() {
    let cloud = Cloud::with_config(
        "[default]\nsso_account_id = 42\nsso_role_name = Reader\nsso_start_url = https://portal.test/start\n\
         sso_region = eu-west-1\nservices = mine\n\
         [services mine]\nsso =\n  endpoint_url = $URL\ns3 =\n  endpoint_url = $URL\n",
    );
    let token = format!(r#"{{"accessToken":"hush","expiresAt":"{FUTURE}"}}"#);
    cloud.write(".aws/sso/cache/b741460c3524ff970fd9361d726758c855c75204.json", &token);
    let mut command = cloud.command(&[]);
    command.env_remove("AWS_ENDPOINT_URL").args(["store", "test", "s3://bucket/p"]).output().unwrap();
    cloud.expect_signed_by("sso");
}

#[test]
#[ignore = "needs root"]
fn a_role_is_assumed_again_while_mounted_and_no_secret_is_logged() {
    let cloud = Cloud::with_config(&format!("[default]\n{}source_profile = default\n{BASE_KEYS}", role("brief")));
    let mounted = Ended::of(cloud.command(&[]).args(["mount", "m", "--data", "d", "--log", "trace"]).output().unwrap());
    assert_eq!(mounted.status, 0, "{mounted:?}");
    fs::create_dir(cloud.sandbox.at("m/bucket")).unwrap();
    cloud.sandbox.ok(&["attach", "s3://bucket", "m/bucket", "--refresh", "0"]);
    cloud.expect_signed_by("brief-0");
    wait_until("a request has renewed keys", TIMEOUT, || {
        assert_eq!(fs::read_dir(cloud.sandbox.at("m/bucket")).unwrap().map(Result::unwrap).count(), 0);
        Ok(cloud.has_request(&["GET /bucket", "Credential=brief-1/"]))
    })
    .unwrap();
    cloud.sandbox.ok(&["umount", "m"]);
    let log = fs::read_to_string(cloud.sandbox.at("d/daemon.log")).unwrap();
    assert!(!log.contains(SECRET), "{log}");
}

/// Accepts every PUT over TLS, and prints its port and then the size of each body.
const TLS_SERVER: &str = r#"
import http.server, ssl
class Bucket(http.server.BaseHTTPRequestHandler):
    def reply(self, status, body=b""):
        self.send_response(status)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("ETag", '"1"')
        self.end_headers()
        self.wfile.write(body)
    def do_GET(self):
        self.reply(200, b"<ListBucketResult><IsTruncated>false</IsTruncated></ListBucketResult>")
    def do_HEAD(self):
        self.reply(404)
    def do_PUT(self):
        print(len(self.rfile.read(int(self.headers.get("Content-Length", 0)))), flush=True)
        self.reply(200)
context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
context.load_cert_chain("server.pem", "server.key")
server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), Bucket)
server.socket = context.wrap_socket(server.socket, server_side=True)
print(server.server_port, flush=True)
server.serve_forever()
"#;

#[test]
#[ignore = "needs root"]
fn a_private_certificate_authority_is_trusted_by_every_client() {
    let sandbox = Sandbox::new();
    fs::write(sandbox.at("server.py"), TLS_SERVER).unwrap();
    let ended = sandbox.script(
        r#"
        key="-newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes"
        openssl req -x509 $key -keyout ca.key -out ca.pem -subj /CN=authority
        echo subjectAltName=IP:127.0.0.1 > names
        openssl req $key -keyout server.key -subj /CN=bucket |
            openssl x509 -req -CA ca.pem -CAkey ca.key -set_serial 1 -extfile names -out server.pem
        python3 server.py > puts 2> server.log &
        trap "kill $!" EXIT
        until [ -s puts ]; do kill -0 $!; sleep 0.05; done
        env -i HOME="$BOX" PATH="$PATH" AWS_ACCESS_KEY_ID=key AWS_SECRET_ACCESS_KEY=secret AWS_CA_BUNDLE="$BOX/ca.pem" \
            AWS_ENDPOINT_URL="https://127.0.0.1:$(head -n 1 puts)" "$PROGRAM" mount m --data d
        mkdir m/bucket
        "$PROGRAM" attach s3://bucket m/bucket
        mkdir m/bucket/directory
        grep -x 0 puts
        dd if=/dev/zero of=m/bucket/large bs=300000 count=1 conv=fsync
        grep -x 300000 puts
        "$PROGRAM" umount m
        "#,
    );
    assert_eq!(ended.status, 0, "{ended:?}");
}
