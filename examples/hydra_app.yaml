# The configuration of hydra_app.py, which needs hydra-core. It has the tables of an experiment file.
data: {dataset: digits, clients: 10}
model: {name: mlp, hidden: [32]}
training:
  optimizer: {name: "torch.optim:Adam", lr: 0.01, betas: [0.9, 0.99]}
federation: {rounds: 10}
