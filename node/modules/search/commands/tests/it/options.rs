//! Tests of `FT.ADD`, memory limits and less common query options. Each script line is a command
//! and its expected reply.

use holdfast_fixtures::Node;

/// Like [`Node::script`], but uses `->` as the separator because queries contain `=>`.
#[track_caller]
fn check(node: &mut Node, script: &str) {
    let (mut got, mut wanted) = (Vec::new(), Vec::new());
    for line in script.lines().map(str::trim).filter(|it| !it.is_empty()) {
        let (command, _) = line.split_once(" -> ").expect(line);
        let answer = format!("{command} -> {}", node.run(command));
        if answer != line {
            got.push(answer);
            wanted.push(line);
        }
    }
    assert_eq!(got, wanted);
}

fn checked(script: &str) -> Node {
    let mut node = Node::new(false, 1);
    check(&mut node, script);
    node
}

#[test]
fn ft_add_propagates_as_hash_commands() {
    let mut node = checked("FT.CREATE i SCORE_FIELD s SCHEMA t TEXT n NUMERIC -> OK");
    node.effects();
    let script = r#"
        FT.ADD i a 1 FIELDS t red n 1 -> OK
        FT.ADD i a 1 FIELDS t blue -> (error) Document already exists
        FT.ADD i b 1 REPLACE NOCREATE FIELDS t blue -> (error) Document does not exist
        FT.ADD i a 1 REPLACE IF @n>1 FIELDS t blue -> NOADD
        FT.ADD i a 1 REPLACE IF @other>1 FIELDS t blue -> (error) Property `other` not loaded nor in pipeline
        FT.ADD i a 0.5 REPLACE PARTIAL IF @n<2 FIELDS t blue -> OK
        FT.GET i a -> ["t" "blue" "n" "1"]
        FT.ADD i a 1 REPLACE FIELDS -> (error) ERR wrong number of arguments for 'ft.add' command
        FT.ADD i a 2 FIELDS t x -> (error) Score must be between 0 and 1
        FT.ADD i a 1 REPLACE FIELDS t green -> OK
        FT.SEARCH i green -> [1 "a" ["t" "green"]]"#;
    check(&mut node, script);
    let effects = [
        "HSET a t red n 1",
        "HSET a t blue s 0.5",
        "MULTI",
        "UNLINK a",
        "HSET a t green",
        "EXEC",
    ];
    assert_eq!(node.effects(), effects);
}

#[test]
fn ft_add_defines_score_and_payload_fields() {
    checked(
        r#"FT.CREATE i SCHEMA t TEXT -> OK
        HSET old t red __score 0.25 -> 2
        FT.SEARCH i red NOCONTENT WITHSCORES SCORER DOCSCORE -> [1 "old" "1"]
        FT.ADD i a 0.5 PAYLOAD ab FIELDS t red -> OK
        FT.SEARCH i red WITHSCORES SCORER DOCSCORE -> [2 "a" "0.5" ["t" "red"] "old" "0.25" ["t" "red"]]
        FT.ADD i b 1 PAYLOAD ac FIELDS t red -> OK
        FT.SEARCH i red NOCONTENT WITHSCORES SCORER HAMMING PAYLOAD ac LIMIT 0 2 -> [3 "b" "1" "a" "0.5"]"#,
    );
}

#[test]
fn index_over_maxmemory_rejects_queries_until_all_documents_fit() {
    let mut node = checked("FT.CREATE i MAXMEMORY 200000 SCHEMA t TEXT -> OK");
    let fill = |node: &mut Node| {
        for key in 0..200 {
            let words: Vec<_> = (0..50).map(|word| format!("w{key}x{word}")).collect();
            assert!(
                !node
                    .run(&format!("HSET {key} t '{}'", words.join(" ")))
                    .contains("error")
            );
        }
    };
    let total = |node: &mut Node| {
        node.run("FT.SEARCH i * LIMIT 0 0");
        while node.engine.derive_step(node.now_ms) {}
        node.run("FT.SEARCH i * LIMIT 0 0")
    };
    fill(&mut node);
    assert!(total(&mut node).contains("OOM The documents do not fit"));
    assert!(node.run("FT.INFO i").contains("out_of_memory"));
    for key in 0..195 {
        node.run(&format!("DEL {key}"));
    }
    assert_eq!(total(&mut node), "[5]");
    fill(&mut node);
    assert!(total(&mut node).contains("OOM"));
    check(&mut node, "FT.ALTER i MAXMEMORY 0 -> OK");
    assert_eq!(total(&mut node), "[200]");
    check(&mut node, "FT.ALTER i MAXMEMORY 1000 -> OK");
    assert!(total(&mut node).contains("OOM"));
}

#[test]
fn many_copies_of_a_document_do_not_exceed_the_limit_of_a_reply() {
    let mut node = checked("FT.CREATE i SCHEMA t TEXT -> OK");
    node.run(&format!("HSET k t {}", "x".repeat(1000)));
    node.engine.config_mut().reply_bytes_max = 10_000;
    let copies = |node: &mut Node, count| node.run(&format!("FT.MGET i {}", "k ".repeat(count)));
    assert_eq!(copies(&mut node, 5).matches('x').count(), 5000);
    assert!(copies(&mut node, 20).contains("ERR reply exceeds the output buffer limit"));
}

#[test]
fn fields_can_be_named_like_options() {
    checked(
        r#"FT.CREATE i SCHEMA name TEXT SORTABLE weight NUMERIC g TAG separator AS s TAG -> OK
        FT.ALTER i SCHEMA ADD sortable NUMERIC -> OK
        FT.ALTER i SCHEMA ADD noindex TAG -> OK
        HSET k weight 1 separator a sortable 2 noindex b -> 4
        FT.SEARCH i '@weight:[1 1] @s:{a} @sortable:[2 2] @noindex:{b}' NOCONTENT -> [1 "k"]"#,
    );
}

#[test]
fn a_chinese_summary_has_whole_characters_around_the_match() {
    let mut node = checked("FT.CREATE i LANGUAGE chinese SCHEMA t TEXT -> OK");
    node.run("HSET k t 我们喜欢北京的天气和美食");
    let words = ["FT.SEARCH", "i", "北京", "SUMMARIZE", "LEN", "4"];
    let reply = String::from_utf8(node.raw(&words.map(str::as_bytes))).expect("UTF-8");
    assert!(reply.contains("喜欢北京的天"), "{reply}");
}

#[test]
fn document_is_rejected_if_a_path_selects_its_text_too_often() {
    let mut node = checked("FT.CREATE i ON JSON SCHEMA $..a..a..t AS t TEXT -> OK");
    for (key, depth) in [("flat", 2), ("deep", 30)] {
        let (open, close) = (r#"{"a":"#.repeat(depth), "}".repeat(depth));
        let text = "ab ".repeat(5000);
        node.run(&format!(
            r#"JSON.SET {key} $ '{open}{{"t":"{text}"}}{close}'"#
        ));
    }
    check(&mut node, r#"FT.SEARCH i ab NOCONTENT -> [1 "flat"]"#);
    assert!(node.run("FT.INFO i").contains("JSON path are too large"));
}

#[test]
fn synonyms_apply_after_small_and_large_updates() {
    let mut node = checked(
        r#"FT.CREATE i SCHEMA t TEXT -> OK
        HSET k t boot -> 1
        FT.SEARCH i shoe NOCONTENT -> [0]
        FT.SYNUPDATE i feet shoe boot -> OK
        FT.SEARCH i shoe NOCONTENT -> [1 "k"]"#,
    );
    let words: String = (0..5000).map(|n| format!(" w{n}")).collect();
    node.run(&format!("FT.SYNUPDATE i many boot{words}"));
    check(&mut node, r#"FT.SEARCH i w0 NOCONTENT -> [1 "k"]"#);
}

#[test]
fn words_match_by_sound_and_chinese_by_characters() {
    checked(
        r#"FT.CREATE i PREFIX 1 a SCHEMA name TEXT PHONETIC dm:en plain TEXT -> OK
        HSET a name 'Catherine Knight' plain philip -> 2
        FT.SEARCH i 'kathryn nite' RETURN 1 name HIGHLIGHT -> [1 "a" ["name" "<b>Catherine</b> <b>Knight</b>"]]
        FT.SEARCH i 'kathryn=>{$phonetic:false}' -> [0]
        FT.SEARCH i filip -> [0]
        FT.SEARCH i '@plain:filip=>{$phonetic:true}' -> (error) field does not support phonetics
        FT.CREATE c PREFIX 1 c LANGUAGE chinese SCHEMA t TEXT -> OK
        HSET c t 我喜欢Rust编程。 -> 1
        FT.SEARCH c 编程 NOCONTENT -> [1 "c"]
        FT.SEARCH c 喜欢rust NOCONTENT -> [1 "c"]
        FT.SEARCH c 程编 -> [0]"#,
    );
}

#[test]
fn queries_of_valkey_search_are_understood() {
    checked(
        r#"FT.CREATE i SCHEMA n TAG v VECTOR FLAT 6 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 -> OK
        HSET a n docs/bob v zzzA -> 2
        HSET b n 'docs bob' v aaaA -> 2
        HSET c n a-b v mmmA -> 2
        FT.SEARCH i '*=>[KNN 3 @v $q]' PARAMS 2 q aaaA NOCONTENT -> [3 "b" "c" "a"]
        FT.SEARCH i '@n:{docs/b* | a-b}' NOCONTENT DIALECT 2 -> [2 "a" "c"]
        FT.SEARCH i '@n:{a-b}' NOCONTENT -> [1 "c"]
        FT.SEARCH i '@n:{docs/bob}' NOCONTENT -> [2 "a" "b"]
        FT.SEARCH i '@n:{docs\/bob}' NOCONTENT -> [1 "a"]
        FT.CONFIG SET DEFAULT_DIALECT 1 -> OK
        FT.SEARCH i '*=>[KNN 3 @v $q]' PARAMS 2 q aaaA -> (error) Syntax error at offset 1 near >["#,
    );
}

#[test]
fn a_path_needs_no_dot_after_its_dollar() {
    checked(
        r#"FT.CREATE i ON JSON SCHEMA $t AS t TAG -> OK
        JSON.SET a $ '{"t":"red"}' -> OK
        FT.SEARCH i @t:{red} RETURN 1 t -> [1 "a" ["t" "red"]]"#,
    );
}

#[test]
fn default_scorer_applies_unless_the_query_names_one() {
    let mut node = checked("FT.CREATE i SCHEMA t TEXT -> OK\nHSET a t 'red hat' -> 1");
    let search = |scorer: &str| format!("FT.SEARCH i hat WITHSCORES {scorer}");
    let [tfidf, bm25] = ["", "SCORER BM25STD"].map(|it| node.run(&search(it)));
    assert_ne!(tfidf, bm25);
    node.engine.config_mut().search_scorer = "BM25STD".into();
    assert_eq!(node.run(&search("")), bm25);
    assert_eq!(node.run(&search("SCORER TFIDF")), tfidf);
}

#[test]
fn scores_and_iterators_are_explained() {
    let mut node = checked(
        r#"FT.CREATE i SCHEMA t TEXT -> OK
        HSET a t 'red hat' -> 1
        HSET b t 'red hair' -> 1
        FT.SEARCH i 'red hat' NOCONTENT WITHSCORES EXPLAINSCORE SCORER DISMAX -> [1 "a" ["2" ["2.00 = Weight 1.00 * children DISMAX 2.00" ["DISMAX 1.00 = Weight 1.00 * Frequency 1" "DISMAX 1.00 = Weight 1.00 * Frequency 1"]]]]
        FT.SEARCH i hat NOCONTENT WITHSCORES EXPLAINSCORE -> [1 "a" ["2" ["Final TFIDF : words TFIDF 2.00 * document score 1.00 / norm 1 / slop 1" ["(TFIDF 2.00 = Weight 1.00 * TF 1 * IDF 2.00)"]]]]
        FT.CONFIG SET _PRINT_PROFILE_CLOCK false -> OK"#,
    );
    let profile = node.run("FT.PROFILE i SEARCH LIMITED QUERY 'hat ha*'");
    let wanted = "[Type INTERSECT Counter 1 Child iterators [Type TEXT Term hat Counter 1 Size 1] [Type UNION \
                  Query type PREFIX - ha Counter 2 Child iterators The number of iterators in the union is 2]]";
    assert!(profile.contains(wanted), "{profile}");
}

#[test]
fn hll_sum_merges_groups_and_spellcheck_enforces_its_limit() {
    let mut node = checked("FT.CREATE i SCHEMA g TAG n NUMERIC -> OK");
    for key in 0..2000 {
        node.run(&format!("HSET {key} g {} n {}", key % 7, key % 1000));
    }
    let sum = node.run(
        "FT.AGGREGATE i * GROUPBY 1 @g REDUCE HLL 1 @n AS h GROUPBY 0 REDUCE HLL_SUM 1 @h AS s",
    );
    let estimate: u32 = sum.split('"').nth(3).expect(&sum).parse().unwrap();
    assert!((850..1150).contains(&estimate), "{sum}");
    let refusal = node.run(&format!("FT.SPELLCHECK i '{}'", "word ".repeat(257)));
    assert_eq!(refusal, "(error) The query has more than 256 unknown words");
}

#[test]
fn last_aggregate_limit_wins_unless_one_is_zero() {
    checked(
        r#"FT.CREATE i SCHEMA n NUMERIC -> OK
        HSET a n 1 -> 1
        HSET b n 2 -> 1
        FT.AGGREGATE i * LIMIT 0 2 SORTBY 1 @n MAX 1 -> [2 ["n" "1"]]
        FT.AGGREGATE i * LIMIT 0 1 SORTBY 1 @n MAX 0 -> [2 ["n" "1"] ["n" "2"]]
        FT.AGGREGATE i * LIMIT 0 0 SORTBY 1 @n MAX 1 -> [2]
        FT.AGGREGATE i * LIMIT 0 0 SORTBY 1 @n LIMIT 0 1 -> [2]"#,
    );
}

#[test]
fn standalone_server_accepts_valkey_search_scope_options() {
    let mut node = checked(
        r#"FT.CREATE i SCHEMA t TEXT -> OK
        HSET a t 'red red green' -> 1
        FT.SEARCH i red LOCALONLY NOCONTENT -> [1 "a"]"#,
    );
    let info = node.run("FT.INFO i");
    assert!(info.contains(" total_term_occurrences 3 "), "{info}");
    assert!(info.ends_with(r#" state "ready"]"#), "{info}");
    let info = node.run("FT.INFO i PRIMARY");
    assert!(info.ends_with(r#" mode "primary"]"#), "{info}");
    let info = node.run("FT.INFO i SOMESHARDS cluster");
    let end = r#""cluster" backfill_complete_percent_min "1" backfill_complete_percent_max "1"]"#;
    assert!(info.ends_with(end), "{info}");
}

/// Advances the clock on a primary, running active expiry every second.
fn wait(node: &mut Node, seconds: usize) {
    for _ in 0..seconds {
        node.now_ms += 1000;
        while node.engine.active_expire_step(node.now_ms, 2, &mut node.fx) {}
    }
}

#[test]
fn idle_temporary_index_expires_with_its_documents() {
    let mut node = checked(
        "FT.CREATE i PREFIX 1 d TEMPORARY 4 SCHEMA t TEXT -> OK
        HSET d1 t red -> 1
        HSET other t red -> 1",
    );
    for command in ["HSET d2 t red -> 1", "FT.SEARCH i red LIMIT 0 0 -> [2]"] {
        wait(&mut node, 4);
        check(&mut node, command);
    }
    wait(&mut node, 4);
    check(&mut node, "FT.DEBUG TTL i -> 1");
    // Simulate a period as a replica, which runs no expiry steps and does not see the primary's
    // queries.
    node.now_ms += 60_000;
    wait(&mut node, 4);
    check(&mut node, "DBSIZE -> 3");
    node.effects();
    wait(&mut node, 2);
    check(&mut node, "FT._LIST -> []\nKEYS * -> [\"other\"]");
    let effects = node.effects();
    assert_eq!(effects[..2], ["UNLINK d1", "UNLINK d2"]);
    assert!(effects[2].starts_with("FT._DEFINE DELETE"), "{effects:?}");
}
