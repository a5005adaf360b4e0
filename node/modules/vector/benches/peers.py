"""What other libraries do with the vectors of the benchmark `recall`, whose beginning explains this.

    peers.py measure FILE    hnswlib and faiss, as far as they are installed
    peers.py words FILE      writes 200,000 vectors of 384 numbers, and 1,000 to search for: the word table of a language model
                             (pip install numpy huggingface_hub safetensors)
"""

import os
import sys
import time

os.environ["OMP_NUM_THREADS"] = os.environ["OPENBLAS_NUM_THREADS"] = "1"
import numpy as np

QUERIES = 1000
WIDTHS = [32, 64, 128, 256, 512, 1024]


def words(file: str) -> None:
    from huggingface_hub import hf_hub_download
    from safetensors import safe_open

    model = hf_hub_download("sentence-transformers/paraphrase-multilingual-MiniLM-L12-v2", "model.safetensors")
    with safe_open(model, "np") as tensors:
        name = next(key for key in tensors.keys() if key.endswith("word_embeddings.weight"))
        table = tensors.get_tensor(name).astype(np.float32)
    table = table[np.random.default_rng(7).permutation(len(table))[: 200_000 + QUERIES]]
    lengths = np.full((len(table), 1), table.shape[1], np.int32).view(np.float32)
    np.hstack([lengths, table]).tofile(file)


def hnswlib(base):
    import hnswlib

    index = hnswlib.Index("ip", base.shape[1])
    index.init_index(len(base), M=16, ef_construction=100)
    index.add_items(base, num_threads=1)

    def search(queries, width):
        index.set_ef(width)
        return index.knn_query(queries, k=10, num_threads=1)[0]

    return search


def faiss(base):
    import faiss

    faiss.omp_set_num_threads(1)
    index = faiss.IndexHNSWFlat(base.shape[1], 16, faiss.METRIC_INNER_PRODUCT)
    index.hnsw.efConstruction = 100
    index.add(base)

    def search(queries, width):
        index.hnsw.efSearch = width
        return index.search(queries, 10)[1]

    return search


def measure(file: str) -> None:
    dims = int(np.fromfile(file, np.int32, 1)[0])
    table = np.fromfile(file, np.float32).reshape(-1, dims + 1)[:, 1:]
    base, queries = np.ascontiguousarray(table[:-QUERIES]), np.ascontiguousarray(table[-QUERIES:])
    truth = np.concatenate([np.argpartition(-(some @ base.T), 10)[:, :10] for some in np.split(queries, 20)])
    for build in (hnswlib, faiss):
        start = time.process_time()
        try:
            search = build(base)
        except ImportError:
            print(f"{build.__name__}: not installed")
            continue
        print(f"{build.__name__}: built in {time.process_time() - start:.1f} s")
        for width in WIDTHS:
            spent, hits = 0.0, 0
            for some, nearest in zip(np.split(queries, 20), np.split(truth, 20)):
                best = float("inf")
                for _ in range(3):
                    start = time.process_time()
                    found = search(some, width)
                    best = min(best, time.process_time() - start)
                spent += best
                hits += sum(len(set(a) & set(b)) for a, b in zip(found.tolist(), nearest.tolist()))
            recall = hits / 10 / QUERIES
            print(f"  width {width:4}  recall {recall:.3f}  {QUERIES / spent:6.0f} searches/s", flush=True)
            if recall > 0.995:
                break
        print()


if __name__ == "__main__":
    if len(sys.argv) != 3 or sys.argv[1] not in ("measure", "words"):
        sys.exit(__doc__)
    {"measure": measure, "words": words}[sys.argv[1]](sys.argv[2])
