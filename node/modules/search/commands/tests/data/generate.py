"""Records redis-stack.rdb and redis-stack.txt from an empty Redis Stack 7.4 on this machine.

Usage: generate.py PORT. Each line of the text file is a query and Redis Stack's reply.
"""

import json
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

SETUP = """
FT.CREATE books PREFIX 2 b: c: FILTER '@year > 1900' SCORE 0.5 SCORE_FIELD s PAYLOAD_FIELD p \
  LANGUAGE_FIELD l STOPWORDS 2 of the SCHEMA title TEXT WEIGHT 2.5 WITHSUFFIXTRIE SORTABLE UNF \
  who AS author TEXT NOSTEM PHONETIC dm:en tags TAG SEPARATOR ; CASESENSITIVE INDEXEMPTY \
  INDEXMISSING year NUMERIC SORTABLE rank NUMERIC SORTABLE NOINDEX place GEO area GEOSHAPE FLAT \
  v VECTOR HNSW 12 TYPE FLOAT32 DIM 1 DISTANCE_METRIC L2 M 8 EF_CONSTRUCTION 50 EF_RUNTIME 20
FT.ALTER books SCHEMA ADD w VECTOR FLAT 6 TYPE FLOAT16 DIM 2 DISTANCE_METRIC IP
FT.CREATE docs ON JSON LANGUAGE german MAXTEXTFIELDS NOOFFSETS NOFREQS TEMPORARY 3600 \
  SCHEMA $.t AS t TEXT $.g[*] AS g TAG $.a AS a GEOSHAPE
FT.ALIASADD shelf books
FT.SYNUPDATE books sand dune desert
FT.DICTADD names arrakis 42
FT.SUGADD titles dune 2 PAYLOAD novel
HSET b:1 title 'Dune is running' who John tags 'A,b;C' year 1965 place 1,1 v aaaA w aAaA
HSET c:2 title 'The desert runs' who Jones year 1970 area 'POINT(1 1)' v aaaB w aBaB
HSET b:3 title dune year 1800
JSON.SET j:1 $ '{"t":"kinder","g":["a,b"]}'
"""

QUERIES = """
shelf dune SORTBY year
books 'the run' SORTBY title DESC
books is
books *ning
books @author:jon
books @tags:{C}
books @tags:{c}
books ismissing(@tags)
books '@year:[0 1966]'
books '@place:[1 1 5 km]'
books '@area:[WITHIN $a]' PARAMS 2 a 'POLYGON((0 0,0 2,2 2,2 0,0 0))'
books '*=>[KNN 1 @v $q]' PARAMS 2 q aaaA
books '*=>[KNN 1 @w $q]' PARAMS 2 q aAaA
docs kind
docs @g:{a}
"""


def call(line):
    command = ["valkey-cli", "-2", "--json", "-p", sys.argv[1], *shlex.split(line)]
    return json.loads(subprocess.check_output(command))


here = Path(__file__).parent
for line in SETUP.strip().splitlines():
    call(line)
queries = [f"FT.SEARCH {line} NOCONTENT DIALECT 2" for line in QUERIES.strip().splitlines()]
queries += ["FT.DICTDUMP names", "FT.SUGGET titles du WITHPAYLOADS"]
lines = [f"{query} -> {json.dumps(call(query), separators=(' ', ':'))}\n" for query in queries]
(here / "redis-stack.txt").write_text("".join(lines))
call("SAVE")
shutil.copy(Path(call("CONFIG GET dir")[1]) / "dump.rdb", here / "redis-stack.rdb")
