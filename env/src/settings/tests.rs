use super::*;

#[derive(Debug, Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Example {
    #[serde(deserialize_with = "masters")]
    masters: Vec<String>,
    rack: String,
    timeout_s: u64,
    audit: Audit,
}

#[derive(Debug, Default, serde::Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Audit {
    enabled: bool,
    slow_ms: u64,
}

fn parse(text: &str, variables: &[(&str, &str)]) -> Result<Example, String> {
    let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
    Overrides(variables.collect()).parse(text).map_err(|error| error.to_string())
}

#[test]
fn durations_take_units() {
    for text in [
        "timeout_s = 300",
        "timeout_s = '300'",
        "timeout_s = '5m'",
        "timeout = '5 min'",
        "\u{feff}timeout = '4m 60s'\r\n",
    ] {
        assert_eq!(parse(text, &[]).unwrap().timeout_s, 300, "{text}");
    }
    assert_eq!(parse("[audit]\nslow = '2s'", &[]).unwrap().audit.slow_ms, 2000);
}

#[test]
fn masters_are_a_list_or_a_string_with_default_ports() {
    for text in ["masters = ['a', 'b:1', '[::1]']", "masters = 'a, b:1 [::1],'"] {
        assert_eq!(parse(text, &[]).unwrap().masters, ["a:7100", "b:1", "[::1]:7100"]);
    }
    assert_eq!(parse("masters = '7100, fd00::1'", &[]).unwrap().masters, ["7100", "fd00::1"]);
}

#[test]
fn variables_override_the_file() {
    for (key, variable) in
        [("timeout", "X__TIMEOUT_S"), ("timeout_s", "X__TIMEOUT"), ("timeout", "X__TIMEOUT")]
    {
        let variables =
            [(variable, "1m"), ("X__RACK", "12"), ("X__AUDIT__SLOW", "1s"), ("X__MASTERS", "[::1]:2")];
        let found = parse(&format!("{key} = '5s'\nrack = 'a'\naudit.enabled = true"), &variables).unwrap();
        assert_eq!(
            (found.timeout_s, found.rack.as_str(), found.audit.enabled, found.audit.slow_ms),
            (60, "12", true, 1000)
        );
        assert_eq!(found.masters, ["[::1]:2"]);
    }
}

#[test]
fn an_error_names_the_line_or_the_variable() {
    for (text, expected) in [
        ("\nmastres = 'a'", "line 2: unknown field `mastres`; did you mean `masters`?"),
        ("audit.Enable = true", "line 1: unknown field `Enable`; did you mean `enabled`?"),
        ("\"co\\nlour\" = 1", "line 1: unknown field `co lour`, expected one of `masters`"),
        ("timeout = 5", "line 1: `timeout` needs a unit"),
        ("timeout = '5.0'", "line 1: `timeout` needs a unit"),
        ("timeout_s = 'soon'", "line 1: `timeout_s`: \"soon\" is not a duration"),
        ("timeout_s = '1500ms'", "line 1: `timeout_s`: \"1500ms\" is not a whole number of seconds"),
        ("timeout = '1s'\ntimeout_s = 2", "line 2: duplicate key"),
    ] {
        let error = parse(text, &[]).unwrap_err();
        assert!(error.starts_with(expected), "{error}");
    }

    assert_eq!(
        parse("", &[("X__RAKC", "a")]).unwrap_err(),
        "X__RAKC: unknown field `rakc`; did you mean `rack`?"
    );
    assert!(
        parse("rack = 'a'", &[("X__AUDIT", "{ enabled = 3 }")])
            .unwrap_err()
            .starts_with("X__AUDIT: invalid type")
    );
}

#[test]
fn a_mismatch_is_found_behind_values_of_every_type() {
    #[derive(Debug, serde::Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only errors are examined")]
    struct Mixed {
        authentication: Option<dfs_proto::access::Authentication>,
        numbers: (i8, u64, f64),
        sizes: Vec<dfs_proto::ByteLen>,
        wait_s: u64,
    }

    let text = "authentication = 'off'\nnumbers = [-1, 0xffff_ffff_ffff_ffff, 1_0.5]\nsizes = [1]\n";
    let parse = |text: &str| Overrides::default().parse::<Mixed>(text);
    assert_eq!(parse(text).unwrap_err().to_string(), "missing field `wait_s`");
    parse(&format!("{text}wait = '1m'")).unwrap();
}
