//! Tables of settings files. What a filter must remove is between `«` and `»`.

use super::*;

#[track_caller]
fn check(unwanted: Unwanted, name: &str, marked: &str) {
    let text = marked.replace(['«', '»'], "");
    let expected: String = marked.split(['«', '»']).step_by(2).collect();
    assert_eq!(without(unwanted, Syntax::of(name), &text), (expected != text).then_some(expected), "{name}");
    // A file may be cut off anywhere.
    for (end, _) in marked.char_indices() {
        without_credentials(name, &marked[..end]);
    }
}

#[test]
fn credentials_go_and_the_rest_stays() {
    for (name, marked) in [
        (".npmrc", "@auth:registry=https://h/@a/\n«//h/:_authToken=X\n_auth = X\n; _password=X\n»always-auth=true"),
        (".npmrc", "//h/:_authToken=${NPM_TOKEN}\n«_auth=${A:-X}\nkey=\"X\"\n»proxy=«me:X@»h:1\n"),
        (".yarnrc", "registry \"https://h\"\n«\"//h/:_authToken\" \"X\"\n# \"_auth\" \"X\"\n»"),
        (".yarnrc.yml", "npmScopes:\n  a:\n«    npmAuthToken: >\n      X\n»    npmAlwaysAuth: true\n"),
        ("pip.conf", "[global]\nindex-url = https://«X@»h/\nfind-links =\n  https://«a@b:X@»h\n  http://«a:X/X@»h/key"),
        (".env.qa", "MAX_TOKENS=4096\nTOKEN_TTL=60\n«PASSWORD=4096\nMAX_TOKEN=X\n»"),
        (".condarc", "channels:\n- https://h/«t/X/»main\n"),
        ("config.toml", "[registry] # it's\n«token = '''\nX\n'''\n»a = { index = 'x'«, token = \"X,\" »}\n"),
        ("config.toml", "«[pypi-token]\nown = 'X'\n»[[index]]\nurl = [\n'https://«a:X@»h«?token=X»',\n]\n"),
        ("env", "GOPROXY=https://«a:X@»h,https://«b:X,X@»i,direct\nGOPRIVATE=h\n"),
        ("gradle.properties", "«signingKey=X\\\n X\ngpr.key=X\n»org.gradle.jvmargs=-Xmx2g\n"),
        ("config", "«BUNDLE_GEMS__EXAMPLE__COM: \"a:X\"\n»BUNDLE_BUILD__PG: \"-a\"\n"),
        ("settings.xml", "<s><id>a</id>«<password>X</password><!-- <token>X</token> -->»<u>http://«X@»h</u></s>"),
        ("settings.xml", "<!-- a --><password>${env.A}</password>«<httpHeaders><value>X</value></httpHeaders>»"),
        ("NuGet.Config", "<add key=\"a\" value=\"https://«X@»h\" />«<add key=\"ClearTextPassword\" value=\"X\" />»"),
        (
            "config",
            "[remote \"token\"]\n\turl = https://«a:X@»h/a\n\tpushurl = ssh://git@h/a\n\tfetch = +key:refs/key\n",
        ),
        ("config", "[url \"https://«X@»h/\"]\ninsteadOf = git@h:\n«[Credential \"h\"]\nhelper = X\n»[a]\n"),
        ("config", "[http]« extraHeader = A: \\\nX»\n[user]\nsigningKey = ~/k\n[branch \"fix/auth\"]\nremote = a\n"),
        ("config", "[alias]\n«a = !GH_TOKEN=X gh\n»b = log\n[sendemail]\n«smtpPass = X\n»url = http://«a:\\\nX@»h\n"),
    ] {
        check(Unwanted::Credentials, name, marked);
    }
}

#[test]
fn proxies_go_and_registries_stay() {
    for (name, marked) in [
        (".npmrc", "«https-proxy=http://h\nnoproxy=h\n»registry=http://proxy\n_auth=X"),
        ("env", "GOPROXY=https://h\n"),
        (".condarc", "«proxy_servers:\n  http: h\n»a: 1\n"),
        ("gradle.properties", "«systemProp.https.proxyHost=h\n»"),
        ("settings.xml", "<s>«<proxies><proxy>h</proxy></proxies>»</s>"),
        ("config", "[http \"https://h\"]\n«\tproxy = h\n»"),
    ] {
        check(Unwanted::Proxies, name, marked);
    }
}

#[test]
fn labels_and_references_are_no_credentials() {
    check(Unwanted::Credentials, ".env.qa", "PASSWORD_LABEL=\"Your password\"\n«PASSWORD=\"Open sesame\"\n»");
    for value in ["Password", "Passwort:", "パスワード", "Forgot it?", "", "${KEY}", "Bearer ${KEY}", "Basic Auth"]
    {
        assert!(!is_secret_setting("password", value), "{value}");
    }
    for value in ["dummy", "Sunshine", "Password1", "Bearer dummy1", "use https://me:dummy@h"] {
        assert!(is_secret_setting("password", value), "{value}");
    }
}

#[test]
fn a_redaction_fits_only_its_own_version() {
    let values = [("A", "du/mmy"), ("B", "du/mmy-b")].map(|(name, value)| (name.to_owned(), value.to_owned())).into();
    let text = r#"["é du/mmy-b", "du\/mmy"]"#;
    let found = redaction::find(text, &values).unwrap();
    let [a, b] = ["A", "B"].map(crate::api::SecretRules::stand_in);
    assert_eq!(redaction::apply(text, &found).unwrap(), format!(r#"["é {b}", "{a}"]"#));
    for edited in [format!("  {text}"), format!("{text} du/mmy"), String::new()] {
        assert_eq!(redaction::apply(&edited, &found), None);
    }
    assert_eq!(redaction::find("[]", &values), None);
}
