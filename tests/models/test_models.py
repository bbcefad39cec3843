"""Models: shapes, parameter counts, dropout, initial values."""

import pytest
import torch

from gossipsim.models import CNN, MLP, VGG11, LogisticRegression, ResNet18, ResNet20, Vector, WideResNet

SHAPES = [(1, 8, 8), (1, 28, 28), (3, 32, 32)]


@pytest.mark.slow
@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(
    "build",
    [
        LogisticRegression,
        MLP,
        CNN,
        lambda *a: CNN(*a, dropout=0.5),
        lambda *a: ResNet18(*a, width=8),
        ResNet20,
        WideResNet,
    ],
)
def test_models_return_logits_and_all_parameters_get_gradients(build, shape):
    model = build(shape, 10)
    output = model(torch.randn(3, *shape))
    assert output.shape == (3, 10)
    output.sum().backward()
    assert all(p.grad is not None for p in model.parameters())


@pytest.mark.slow
def test_models_have_the_expected_parameter_counts():
    def count(model):
        return sum(p.numel() for p in model.parameters())

    assert count(LogisticRegression((1, 28, 28), 10)) == 7850
    assert count(MLP((1, 28, 28), 10, hidden=[128])) == 101_770
    assert count(MLP((4,), 2, hidden=[])) == 10
    assert count(CNN((1, 28, 28), 10)) == 52_266
    assert count(ResNet18((3, 32, 32), 10)) == 11_173_962
    assert count(ResNet20((3, 32, 32), 10)) == 272_474
    assert count(ResNet20((3, 32, 32), 10, groups=None)) == 272_474
    assert count(VGG11((3, 32, 32), 10)) == 9_228_362
    assert count(WideResNet((3, 32, 32), 10, depth=16, widen=4)) == 2_748_890
    assert count(WideResNet((3, 32, 32), 100, depth=28, widen=10)) == 36_536_884


def test_vgg_needs_images_that_can_be_halved_five_times():
    assert VGG11((1, 32, 40), 10, width=8)(torch.zeros(2, 1, 32, 40)).shape == (2, 10)
    with pytest.raises(ValueError, match="VGG11 takes images"):
        VGG11((1, 28, 28), 10)


@pytest.mark.parametrize("side", range(4, 34))
def test_cnn_fits_every_image_size(side):
    assert CNN((1, side, side + 1), 3)(torch.zeros(1, 1, side, side + 1)).shape == (1, 3)


def test_dropout_acts_in_training_only():
    model = CNN((1, 8, 8), 10, dropout=0.5)
    inputs = torch.randn(4, 1, 8, 8)
    assert not model(inputs).equal(model(inputs))
    model.eval()
    assert model(inputs).equal(model(inputs))


def test_resnet_has_no_running_statistics():
    assert not list(ResNet18((3, 32, 32), 10, width=8).buffers())
    assert list(ResNet18((3, 32, 32), 10, width=8, groups=None).buffers())


def test_wide_resnet_validates_its_depth():
    with pytest.raises(ValueError, match="depth must be 10, 16"):
        WideResNet((3, 32, 32), 10, depth=18)


def test_vector_initialization_and_output_shape():
    model = Vector(input_shape=(3,))
    assert model.x.tolist() == [0.0, 0.0, 0.0]
    assert model(torch.ones(5, 3)).shape == (5,)
    assert Vector(2, init=1.5).x.tolist() == [1.5, 1.5]
    start = Vector(2, init=[3.0, 4.0])
    assert start(torch.tensor([[1.0, 2.0]])).tolist() == [11.0]
    assert start.initial_norm("x") == 5.0


@pytest.mark.parametrize(
    ("build", "message"),
    [
        (Vector, "dim is required"),
        (lambda: Vector(0), "dim: expected an integer >= 1"),
        (lambda: Vector(3, input_shape=(4,)), "dim is 3 but an input of the task has 4"),
        (lambda: Vector(3, init=[1.0, 2.0]), "init must be"),
        (lambda: CNN((5,), 2), "CNN takes images"),
        (lambda: CNN((1, 8, 8), 2, channels=[4]), "channels must be"),
        (lambda: ResNet18((5,), 2), "ResNet18 takes images"),
        (lambda: MLP((5,), 2, hidden=[0]), "hidden: expected a list, each an integer >= 1"),
    ],
)
def test_models_reject_out_of_range_parameters(build, message):
    with pytest.raises(ValueError, match=message):
        build()
