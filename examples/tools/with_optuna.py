"""A search with Optuna, which prunes the trials that fall behind."""

import optuna

import gossipsim as gs


class Report:
    def __init__(self, trial):
        self.trial = trial

    def on_evaluation(self, run, record):
        self.trial.report(record["val_loss"], run.step)
        if run.step > 0 and self.trial.should_prune():
            raise optuna.TrialPruned


def objective(trial):
    lr = trial.suggest_float("lr", 1e-4, 1.0, log=True)
    results = gs.train(gs.models.MLP, gs.tasks.DigitsSupervisedTask, lr=lr, epochs=5, callbacks=[Report(trial)])
    return results.runs[0].last["val_loss"]


study = optuna.create_study(sampler=optuna.samplers.TPESampler(seed=0), pruner=optuna.pruners.MedianPruner(2))
study.optimize(objective, n_trials=8)
print(study.best_params, [trial.state.name for trial in study.trials])
