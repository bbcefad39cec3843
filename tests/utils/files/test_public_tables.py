"""Well-known public tables with their original headers and quirks, each trained with one line of configuration."""

import numpy as np
import pytest

import gossipsim
from gossipsim.tasks import TableTask

RNG = np.random.default_rng(0)


def rows(count, *columns):
    """Lines of cells, from a function of the row's number for each column."""
    return [[str(column(i)) for column in columns] for i in range(count)]


def number(low, high, digits=0):
    return lambda _: round(float(RNG.uniform(low, high)), digits) if digits else int(RNG.integers(low, high))


def one_of(*texts):
    return lambda i: texts[(i * 7 + i // 3) % len(texts)]


def joined(lines, delimiter=","):
    return "\n".join(delimiter.join(line) for line in lines) + "\n"


def adult():
    """No header, a blank behind each comma, ? for what is missing, and a blank line at the end."""
    work, income = one_of("Private", "State-gov", "?"), one_of("<=50K", ">50K", "<=50K")
    lines = rows(60, number(17, 90), work, number(20000, 90000), one_of("Bachelors", "11th", "HS-grad"), income)
    return joined(lines, ", ") + "\n"


def titanic():
    """Names with commas in quotes, ages that are missing, and a column that counts the passengers."""
    head = "PassengerId,Survived,Pclass,Name,Sex,Age,Ticket,Fare,Cabin,Embarked\n"
    name = lambda i: f'"Braund, Mr. Owen {i}"'  # noqa: E731
    age = lambda i: "" if i % 5 == 0 else 20 + i / 2  # noqa: E731
    columns = (lambda i: i + 1, one_of(0, 1, 1), one_of(3, 1, 2), name, one_of("male", "female"), age)
    more = (lambda i: f"A/5 {i}", number(7, 80, 4), lambda i: "" if i % 3 else f"C{i}", one_of("S", "C", "Q", "S"))
    return head + joined(rows(60, *columns, *more))


def auto_mpg():
    """Columns aligned with blanks, a tab before names in quotes, ? for what is missing."""
    power = lambda i: "?" if i == 32 else f"{90 + i}.0"  # noqa: E731
    lines = rows(60, number(10, 40, 1), one_of(8, 4, 6), number(70, 450, 1), power, lambda i: f'"ford model {i}"')
    return "".join(f"{'   '.join(line[:-1])}\t{line[-1]}\n" for line in lines)


TABLES = {
    adult: ({"target": -1, "missing": "mean"}, 60, 2 + 2 + 3, ("<=50K", ">50K")),
    titanic: (
        {"target": "Survived", "leave_out": ["Name", "Ticket", "Cabin"], "missing": "mean"},
        60,
        3 + 2 + 3,
        ("0", "1"),
    ),
    auto_mpg: ({"target": 0, "leave_out": [-1], "missing": "drop"}, 59, 3, ()),
}


@pytest.mark.slow
@pytest.mark.parametrize("make", TABLES, ids=lambda make: make.__name__)
def test_a_public_table_trains_as_it_is_downloaded(make, tmp_path):
    params, samples, features, classes = TABLES[make]
    path = tmp_path / f"{make.__name__}.data"
    path.write_text(make())
    params = {"path": str(path), "standardize": True, "l2": 0.1} | params
    task = TableTask(**params)
    assert (len(task.train), task.input_shape, task.classes) == (samples, (features,), classes)
    results = gossipsim.run(
        {
            "name": make.__name__.replace("_", "-"),
            "tasks": [
                {
                    "task": {"class": "gossipsim.tasks.TableTask", "params": params},
                    "models": ["gossipsim.models.LogisticRegression"],
                    "optimizers": [{"class": "torch.optim.SGD", "params": {"lr": 0.02}}],
                }
            ],
            "trainer": {
                "class": "gossipsim.trainers.SupervisedTrainer",
                "params": {"steps": 20, "batch_size": None},
            },
            "network": {"nodes": 4},
        },
        processes=1,
        workflow=tmp_path / "workflow",
    )
    (run,) = results.runs
    assert run.status == "complete", run.error
    assert run.history[-1]["train_loss"] < run.history[0]["train_loss"]
